// Command etcd-robustness runs the traffic of etcd's robustness tests against running nodes, and
// validates it with etcd's own model. __main__.py starts it, kills nodes meanwhile, and talks to it:
//
//	stdout: "started"   The store was empty, and the traffic runs.
//	stdin:  true        All nodes are up again, so the traffic can stop.
//	stdout: "stopped"   Every member's watch has seen the last write.
//	stdin:  [...]       The writes in the journal, in order, as model.EtcdRequest in JSON.
//	stdout: the verdict
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"sync"
	"time"

	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
	"golang.org/x/time/rate"
)

var traffics = map[string]traffic.Traffic{
	"etcd":                     traffic.EtcdPutDeleteLease,
	"kubernetes":               traffic.Kubernetes,
	"kubernetes-create-delete": traffic.KubernetesCreateDelete,
}

func main() {
	if len(os.Args) < 3 || traffics[os.Args[1]] == nil {
		log.Fatal("usage: etcd-robustness TRAFFIC ENDPOINT...")
	}
	kind, stdin := traffics[os.Args[1]], json.NewDecoder(os.Stdin)
	reports := record(kind, os.Args[2:], stdin)
	fmt.Println("stopped")

	var writes []model.EtcdRequest
	must(stdin.Decode(&writes))
	hashValues(writes)
	logger, err := zap.NewDevelopment()
	must(err)
	config := validate.Config{ExpectRevisionUnique: kind.ExpectUniqueRevision()}
	result := validate.ValidateAndReturnVisualize(logger, config, reports, writes, 5*time.Minute)
	if result.Linearization.Error() != nil {
		must(result.Linearization.Visualize(logger, os.Args[0]+".html"))
	}
	must(result.Error())
	// The validator reports no error for a check that it has skipped.
	for _, status := range []validate.ResultStatus{result.Linearization.Status, result.Watch.Status, result.Serializable.Status} {
		if status != validate.Success {
			must(errors.New("a check was skipped"))
		}
	}
	stats := traffic.CalculateStats(reports, 0, 24*time.Hour)
	events := traffic.CalculateWatchStats(reports, 0, 24*time.Hour).Events
	fmt.Printf("valid: %d successful and %d failed requests, %d writes in the journal, %d watch events\n",
		stats.Successes, stats.Failures, len(writes), events)
}

// record runs the traffic until stdin says to stop, and returns what the clients saw.
func record(kind traffic.Traffic, endpoints []string, stdin *json.Decoder) []report.ClientReport {
	ctx, logger, profile := context.Background(), zap.NewNop(), traffic.KeyValueMedium
	ids, start := identity.NewIDProvider(), time.Now()
	clients, watchers := client.NewSet(ids, start), client.NewSet(ids, start)
	must(traffic.CheckEmptyDatabaseAtStart(ctx, logger, endpoints, clients))

	lastRevision, watched := make(chan int64, 1), make(chan error)
	go func() {
		watched <- client.CollectClusterWatchEvents(ctx, client.CollectClusterWatchEventsParam{
			Lg: logger, Endpoints: endpoints, MaxRevisionChan: lastRevision, ClientSet: watchers,
		})
	}()

	var running sync.WaitGroup
	finish := make(chan struct{})
	limiter := rate.NewLimiter(rate.Limit(profile.MaximalQPS), profile.BurstableQPS)
	keys, storage := traffic.NewKeyStore(10, "key"), traffic.NewKubernetesStorage()
	must(traffic.SimulateKeyValueTraffic(ctx, &running, &profile, endpoints, clients, kind, traffic.RunTrafficLoopParam{
		QPSLimiter:                         limiter,
		IDs:                                ids,
		LeaseIDStorage:                     identity.NewLeaseIDStorage(),
		NonUniqueRequestConcurrencyLimiter: traffic.NewConcurrencyLimiter(profile.MaxNonUniqueRequestConcurrency),
		KeyStore:                           keys,
		Storage:                            storage,
		Finish:                             finish,
	}))
	must(traffic.SimulateWatchTraffic(ctx, &running, &traffic.WatchDefault, endpoints, clients, kind, traffic.RunWatchLoopParam{
		Config: traffic.WatchDefault, QPSLimiter: limiter, KeyStore: keys, Storage: storage, Finish: finish, Logger: logger,
	}))
	must(traffic.SimulateCompactionTraffic(ctx, &running, &traffic.CompactionDefault, endpoints, clients, kind, traffic.RunCompactLoopParam{
		Period: traffic.CompactionDefault.Period, Finish: finish,
	}))
	fmt.Println("started")

	must(stdin.Decode(new(bool)))
	close(finish)
	running.Wait()
	last, err := clients.NewClient(endpoints)
	must(err)
	response, err := last.Put(ctx, "tombstone", "true") // The validator needs a last write that succeeded.
	must(err)
	lastRevision <- response.Header.Revision
	must(<-watched)
	return append(clients.Reports(), watchers.Reports()...)
}

// hashValues replaces long values by their hashes, as the recording clients do.
func hashValues(writes []model.EtcdRequest) {
	for _, write := range writes {
		if write.Txn == nil {
			continue
		}
		for _, branch := range [][]model.EtcdOperation{write.Txn.OperationsOnSuccess, write.Txn.OperationsOnFailure} {
			for i := range branch {
				branch[i].Put.Value = model.ToValueOrHash(branch[i].Put.Value.Value)
			}
		}
	}
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
