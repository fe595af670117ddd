// This file joins a copy of etcd's test framework. It runs each member as a process of its own, which is etcd
// or raftkv, from the same flags. build.py removes the framework's functions of the same names.

package integration

import (
	"cmp"
	"fmt"
	"net"
	"os"
	"strconv"
	"sync/atomic"

	"go.etcd.io/etcd/client/pkg/v3/testutil"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3rpc"
)

var portsUsed atomic.Int32

// newAddress takes the next port of the range that the runner has reserved for this test.
func newAddress() string {
	first, _ := strconv.Atoi(os.Getenv("SUITE_FIRST_PORT"))
	count, _ := strconv.Atoi(os.Getenv("SUITE_PORTS"))
	return fmt.Sprintf("127.0.0.1:%d", first+int(portsUsed.Add(1))%count)
}

// NewLocalListener listens on TCP, because raftkv has no Unix sockets.
func NewLocalListener(t testutil.TB) net.Listener { return NewListenerWithAddr(t, newAddress()) }

func NewListenerWithAddr(t testutil.TB, address string) net.Listener {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	return listener
}

func SchemeFromTLSInfo(info *transport.TLSInfo) string {
	if info != nil {
		return "https"
	}
	return "http"
}

// Launch starts the process. The member's listeners stay in the test, and forward to it.
func (m *Member) Launch() error {
	process := newProcess(m)
	if err := process.start(launchRequest{m.flags(process), m.memberList(), !m.NewCluster}); err != nil {
		return err
	}
	m.Server, m.RaftHandler = process, &testutil.PauseableHandler{}
	for _, listener := range m.PeerListeners {
		process.forward(listener, process.peerAddress)
	}
	for _, listener := range m.ClientListeners {
		process.forward(listener, process.clientAddress)
	}
	if m.GRPCListener != nil {
		process.forward(m.GRPCListener, process.clientAddress)
	}
	var err error
	if m.Client == nil && m.GRPCURL != "" {
		m.Client, err = NewClientV3(m)
	}
	return err
}

// Close kills the process. A stop in etcd's tests hands over no leadership either.
func (m *Member) Close() {
	if m.GRPCBridge != nil {
		m.GRPCBridge.Close()
	}
	if m.ServerClient != nil {
		m.ServerClient.Close()
	}
	if m.Server != nil {
		m.Server.HardStop()
	}
	m.GRPCBridge, m.ServerClient, m.Closed = nil, nil, true
}

// CheckLeaderTransition asks once in each round, because two responses of a process may differ.
func CheckLeaderTransition(m *Member, old uint64) uint64 {
	for {
		if leader := m.Server.Lead(); leader != 0 && leader != old {
			return leader
		}
	}
}

// flags returns etcd's command line for the member.
func (m *Member) flags(process *Process) []string {
	state := "existing"
	if m.NewCluster {
		state = "new"
	}
	settings := map[string]any{
		"name":                           m.Name,
		"data-dir":                       m.DataDir,
		"listen-client-urls":             SchemeFromTLSInfo(m.ClientTLSInfo) + "://" + process.clientAddress,
		"listen-peer-urls":               SchemeFromTLSInfo(m.PeerTLSInfo) + "://" + process.peerAddress,
		"listen-metrics-urls":            "http://" + process.metricsAddress,
		"advertise-client-urls":          m.ClientURLs,
		"initial-advertise-peer-urls":    m.PeerURLs,
		"initial-cluster":                m.InitialPeerURLsMap,
		"initial-cluster-state":          state,
		"initial-cluster-token":          m.InitialClusterToken,
		"heartbeat-interval":             m.TickMs,
		"election-timeout":               int(m.TickMs) * m.ElectionTicks,
		"auth-token":                     m.AuthToken,
		"bcrypt-cost":                    m.BcryptCost,
		"max-txn-ops":                    m.MaxTxnOps,
		"max-request-bytes":              m.MaxRequestBytes,
		"max-learners":                   m.MaxLearners,
		"quota-backend-bytes":            m.QuotaBackendBytes,
		"backend-batch-interval":         m.BackendBatchInterval,
		"snapshot-count":                 m.SnapshotCount,
		"snapshot-catchup-entries":       m.SnapshotCatchUpEntries,
		"strict-reconfig-check":          m.StrictReconfigCheck,
		"force-new-cluster":              m.ForceNewCluster,
		"watch-progress-notify-interval": cmp.Or(m.WatchProgressNotifyInterval, v3rpc.GetProgressReportInterval()),
		"corrupt-check-time":             m.CorruptCheckTime,
		"metrics":                        m.Metrics,
		"log-level":                      "info",
	}
	addTLS(settings, "", m.ClientTLSInfo)
	if peer := m.PeerTLSInfo; peer != nil && peer.TrustedCAFile == "" {
		// With "auto TLS", members don't verify each other. raftkv's always do, so both servers get a CA.
		addTLS(settings, "peer-", &TestTLSInfo)
	} else {
		addTLS(settings, "peer-", peer)
	}
	var flags []string
	for name, value := range settings {
		if text := fmt.Sprint(value); text != "" && text != "0" && text != "0s" {
			flags = append(flags, "--"+name+"="+text)
		}
	}
	return flags
}

func addTLS(settings map[string]any, prefix string, info *transport.TLSInfo) {
	if info == nil {
		return
	}
	settings[prefix+"cert-file"] = info.CertFile
	settings[prefix+"key-file"] = info.KeyFile
	settings[prefix+"client-cert-file"] = info.ClientCertFile
	settings[prefix+"client-key-file"] = info.ClientKeyFile
	settings[prefix+"trusted-ca-file"] = info.TrustedCAFile
	settings[prefix+"client-cert-auth"] = info.ClientCertAuth
}

type listedMember struct {
	Name       string   `json:"name"`
	PeerURLs   []string `json:"peerURLs"`
	ClientURLs []string `json:"clientURLs"`
}

// memberList is what an operator would get from `etcdctl member list`.
func (m *Member) memberList() (members []listedMember) {
	for name, peers := range m.InitialPeerURLsMap {
		members = append(members, listedMember{name, peers.StringSlice(), []string{m.clientURLOf(peers)}})
	}
	return members
}

// clientURLOf relies on the framework, which opens a member's client listener right after its peer listener.
func (m *Member) clientURLOf(peers types.URLs) string {
	port, _ := strconv.Atoi(peers[0].Port())
	return fmt.Sprintf("%s://127.0.0.1:%d", SchemeFromTLSInfo(m.ClientTLSInfo), port+1)
}
