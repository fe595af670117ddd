// Load on a deployed cluster: over TLS, as a user with one prefix, on random keys and at all nodes.

package main

import (
	"bytes"
	"context"
	cryptorand "crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	clientsPerNode = 2
	requestsPerPut = 4        // at a fixed rate; the others are linearizable gets
	textBytes      = 32 << 20 // so many that a compressor rarely sees the same value twice
)

type deployment struct {
	Endpoints  []string `json:"endpoints"`
	CAFile     string   `json:"ca_file"`
	User       string   `json:"user"`
	Password   string   `json:"password"`
	Prefix     string   `json:"prefix"`
	Keys       int      `json:"keys"`
	ValueBytes int      `json:"value_bytes"`

	clients  []*clientv3.Client
	gateways []store
	text     []byte // Values are cut from these hex digits, which compress to a half.
}

// Traffic has either a rate, or writers that each keep one put in flight.
type traffic struct {
	Rate       int     `json:"rate"`
	Writers    int     `json:"writers"`
	Reconnects bool    `json:"reconnects"`
	Seconds    float64 `json:"seconds"`
}

// runDeployed reads a deployment, and writes its keys. Each further line is traffic to send.
func runDeployed(orders *json.Decoder) {
	var d deployment
	check(orders.Decode(&d))
	random := make([]byte, textBytes/2)
	cryptorand.Read(random)
	d.text = hex.AppendEncode(nil, random)
	d.connect()
	d.fill()
	fmt.Println("ready")
	for orders.More() {
		var next traffic
		check(orders.Decode(&next))
		d.send(next)
	}
}

func (d *deployment) connect() {
	// With a choice, a server in Go would agree on a costlier key exchange than one with an older OpenSSL.
	secure := &tls.Config{RootCAs: x509.NewCertPool(), CurvePreferences: []tls.CurveID{tls.X25519}}
	secure.RootCAs.AppendCertsFromPEM(must(os.ReadFile(d.CAFile)))
	for _, endpoint := range slices.Repeat(d.Endpoints, clientsPerNode) {
		d.clients = append(d.clients, must(clientv3.New(clientv3.Config{
			Endpoints: []string{endpoint}, TLS: secure, Username: d.User, Password: d.Password, Logger: zap.NewNop(),
		})))
	}
	token := must(d.clients[0].Authenticate(context.Background(), d.User, d.Password)).Token
	// Like curl, it keeps neither a connection nor a TLS session.
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: secure, DisableKeepAlives: true}}
	for _, endpoint := range d.Endpoints {
		d.gateways = append(d.gateways, gatewayStore{client, endpoint, token})
	}
}

func (d *deployment) fill() {
	parallel(d.Keys/putsPerTxn, len(d.clients), func(txn int) {
		var puts []clientv3.Op
		for offset := range putsPerTxn {
			puts = append(puts, clientv3.OpPut(d.key(txn*putsPerTxn+offset), string(d.value())))
		}
		must(d.clients[txn%len(d.clients)].Txn(context.Background()).Then(puts...).Commit())
	})
}

func (d *deployment) send(t traffic) {
	var requests []request
	for number := range max(t.Writers, int(float64(t.Rate)*t.Seconds)) {
		var s store = etcdStore{d.clients[number%len(d.clients)]}
		if t.Reconnects {
			s = d.gateways[number%len(d.gateways)]
		}
		requests = append(requests, func(ctx context.Context) error {
			key := d.key(rand.N(d.Keys))
			if t.Writers > 0 || number%requestsPerPut == 0 {
				return s.put(ctx, key, d.value())
			}
			return getExpecting(ctx, s, key, false, d.ValueBytes)
		})
	}
	duration := time.Duration(t.Seconds * float64(time.Second))
	if t.Writers > 0 {
		run(requests, duration)
	} else {
		spread(requests, duration)
	}
}

func (d *deployment) key(number int) string { return fmt.Sprintf("%s%08d", d.Prefix, number) }

func (d *deployment) value() []byte { return d.text[rand.N(textBytes-d.ValueBytes):][:d.ValueBytes] }

// spread sends each request once, at even intervals, whether or not the earlier ones have ended. Latency counts
// from the moment that a request was due. Otherwise a stall would hold back the requests that should reveal it.
func spread(requests []request, duration time.Duration) {
	ctx, cancel := context.WithTimeout(context.Background(), duration+timeout)
	defer cancel()
	seen := tally{listsLatencies: true}
	var group sync.WaitGroup
	began := time.Now()
	for number, r := range requests {
		due := began.Add(duration / time.Duration(len(requests)) * time.Duration(number+1))
		time.Sleep(time.Until(due))
		group.Go(func() { seen.add(due, r(ctx)) })
	}
	group.Wait()
	seen.report(time.Since(began))
}

// A gatewayStore uses etcd's JSON gateway, which is how curl reaches etcd.
type gatewayStore struct {
	client          *http.Client
	endpoint, token string
}

func (s gatewayStore) put(ctx context.Context, key string, value []byte) error {
	return s.post(ctx, "put", map[string]any{"key": []byte(key), "value": value}, &struct{}{})
}

func (s gatewayStore) get(ctx context.Context, key string, stale bool) ([]byte, error) {
	var found struct{ Kvs [1]struct{ Value []byte } }
	err := s.post(ctx, "range", map[string]any{"key": []byte(key), "serializable": stale}, &found)
	return found.Kvs[0].Value, err
}

func (s gatewayStore) post(ctx context.Context, method string, fields, result any) error {
	body := bytes.NewReader(must(json.Marshal(fields)))
	r := must(http.NewRequestWithContext(ctx, http.MethodPost, s.endpoint+"/v3/kv/"+method, body))
	r.Header.Set("Authorization", s.token)
	r.Header.Set("Content-Type", "application/json")
	content, err := contentOf(s.client.Do(r))
	if err != nil {
		return err
	}
	return json.Unmarshal(content, result)
}
