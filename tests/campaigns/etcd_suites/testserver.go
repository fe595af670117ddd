// Package testserver takes the place of the package from which Kubernetes' storage tests get their etcd.
// It gives each test a raftkv node of its own.
package testserver

import (
	"bufio"
	"os"
	"os/exec"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	recorders "k8s.io/apiserver/pkg/storage/testing"
)

// NewTestConfig returns settings that tests may change. They have no effect on raftkv.
func NewTestConfig(testing.TB) *embed.Config { return embed.NewConfig() }

// RunEtcd starts a node that runs until the test ends, and returns a client that records its requests.
func RunEtcd(t testing.TB, _ *embed.Config) *kubernetes.Client {
	t.Helper()
	client, err := kubernetes.New(clientv3.Config{Endpoints: []string{startNode(t)}, Logger: zap.NewNop()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	lists := recorders.NewKubernetesRecorder(client.Kubernetes)
	client.KV, client.Kubernetes = recorders.NewKVRecorder(client.KV, lists), lists
	return client
}

// startNode returns the node's URL. The launcher prints it, and stops the node when its input is closed.
func startNode(t testing.TB) string {
	launcher := exec.Command(os.Getenv("PYTHON"), "-m", "tests.campaigns.etcd_suites.kubernetes")
	launcher.Dir, launcher.Stderr = os.Getenv("REPOSITORY"), os.Stderr
	input, err := launcher.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	output, err := launcher.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := launcher.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		input.Close()
		if err := launcher.Wait(); err != nil {
			t.Errorf("the node failed: %v", err)
		}
	})
	url, err := bufio.NewReader(output).ReadString('\n')
	if err != nil {
		t.Fatalf("the node did not start: %v", err)
	}
	return strings.TrimSpace(url)
}
