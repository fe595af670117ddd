// Puts and gets through each system's usual Go client.

package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"time"

	"github.com/go-zookeeper/zk"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// The gets of NATS and ZooKeeper are stale whether or not the caller asks for that.
type store interface {
	put(ctx context.Context, key string, value []byte) error
	get(ctx context.Context, key string, stale bool) ([]byte, error)
}

func getExpecting(ctx context.Context, s store, key string, stale bool, size int) error {
	found, err := s.get(ctx, key, stale)
	if err == nil && len(found) != size {
		return fmt.Errorf("%s has %d bytes instead of %d", key, len(found), size)
	}
	return err
}

func dial(protocol, endpoint string) store {
	switch protocol {
	case "http":
		return httpStore{&http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 256}}, endpoint}
	case "grpc":
		return etcdStore{dialEtcd(endpoint)}
	case "nats":
		return dialNats(endpoint)
	case "zookeeper":
		connection, _, err := zk.Connect([]string{endpoint}, timeout, zk.WithLogInfo(false))
		return zooKeeperStore{must(connection, err)}
	}
	log.Fatalf("there is no protocol %q", protocol)
	return nil
}

type httpStore struct {
	client   *http.Client
	endpoint string
}

func (s httpStore) put(ctx context.Context, key string, value []byte) error {
	_, err := s.send(ctx, http.MethodPut, key, value)
	return err
}

func (s httpStore) get(ctx context.Context, key string, stale bool) ([]byte, error) {
	if stale {
		key += "?consistency=stale"
	}
	return s.send(ctx, http.MethodGet, key, nil)
}

func (s httpStore) getWithID(ctx context.Context, key, id string) error {
	url := "http://" + s.endpoint + "/v1/kv/" + key + "?consistency=stale"
	request := must(http.NewRequestWithContext(ctx, http.MethodGet, url, nil))
	request.Header.Set("Request-Id", id)
	_, err := contentOf(s.client.Do(request))
	return err
}

func (s httpStore) send(ctx context.Context, method, target string, body []byte) ([]byte, error) {
	url := "http://" + s.endpoint + "/v1/kv/" + target
	return contentOf(s.client.Do(must(http.NewRequestWithContext(ctx, method, url, bytes.NewReader(body)))))
}

func contentOf(response *http.Response, err error) ([]byte, error) {
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	if response.StatusCode/100 != 2 {
		return nil, fmt.Errorf("%s: %s", response.Status, content)
	}
	return content, err
}

type etcdStore struct{ client *clientv3.Client }

func dialEtcd(endpoint string) *clientv3.Client {
	return must(clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, Logger: zap.NewNop()}))
}

func (s etcdStore) put(ctx context.Context, key string, value []byte) error {
	_, err := s.client.Put(ctx, key, string(value))
	return err
}

func (s etcdStore) get(ctx context.Context, key string, stale bool) ([]byte, error) {
	var options []clientv3.OpOption
	if stale {
		options = append(options, clientv3.WithSerializable())
	}
	response, err := s.client.Get(ctx, key, options...)
	if err != nil || len(response.Kvs) == 0 {
		return nil, err
	}
	return response.Kvs[0].Value, nil
}

// updater returns Kubernetes' write: put the key if it is unchanged, or else get it.
func (s etcdStore) updater(key string, value []byte) request {
	revision := must(s.client.Put(context.Background(), key, string(value))).Header.Revision
	return func(ctx context.Context) error {
		response, err := s.client.Txn(ctx).
			If(clientv3.Compare(clientv3.ModRevision(key), "=", revision)).
			Then(clientv3.OpPut(key, string(value))).
			Else(clientv3.OpGet(key)).
			Commit()
		if err != nil {
			return err
		}
		if !response.Succeeded {
			revision = response.Responses[0].GetResponseRange().Kvs[0].ModRevision
			return errors.New("the key has changed, although only this client writes it")
		}
		revision = response.Header.Revision
		return nil
	}
}

type natsStore struct{ bucket jetstream.KeyValue }

// dialNats connects to the leader of the bucket's stream, which exists only once the bucket does. Each server
// is named after its address.
func dialNats(endpoint string) natsStore {
	connection := must(nats.Connect(endpoint, nats.Timeout(timeout)))
	streams := must(jetstream.New(connection))
	// A new cluster rejects or drops requests until its servers have found each other.
	for began := time.Now(); ; time.Sleep(100 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		bucket, err := streams.CreateKeyValue(ctx, jetstream.KeyValueConfig{Bucket: "bench", Replicas: 3})
		cancel()
		if err != nil && time.Since(began) < 2*timeout {
			continue
		}
		check(err)
		leader := must(streams.Stream(context.Background(), "KV_bench")).CachedInfo().Cluster.Leader
		if leader == endpoint {
			return natsStore{bucket}
		}
		connection.Close()
		return dialNats(leader)
	}
}

func (s natsStore) put(ctx context.Context, key string, value []byte) error {
	_, err := s.bucket.Put(ctx, key, value)
	return err
}

func (s natsStore) get(ctx context.Context, key string, _ bool) ([]byte, error) {
	entry, err := s.bucket.Get(ctx, key)
	if err != nil {
		return nil, err
	}
	return entry.Value(), nil
}

type zooKeeperStore struct{ connection *zk.Conn }

func (s zooKeeperStore) put(_ context.Context, key string, value []byte) error {
	_, err := s.connection.Set("/"+key, value, -1)
	if errors.Is(err, zk.ErrNoNode) {
		_, err = s.connection.Create("/"+key, value, 0, zk.WorldACL(zk.PermAll))
	}
	return err
}

func (s zooKeeperStore) get(_ context.Context, key string, _ bool) ([]byte, error) {
	value, _, err := s.connection.Get("/" + key)
	return value, err
}
