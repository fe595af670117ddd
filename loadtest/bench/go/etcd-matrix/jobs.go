// The heavy jobs of loadtest/bench/jobs.py, and the small requests that run beside them.

package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	dataPrefix     = "/data/"
	quarterPrefix  = dataPrefix + "0/"
	putsPerTxn     = 100
	txnReadBytes   = 63 << 20 // just below the 64 MiB that raftkv lets a transaction read by default
	keyOverhead    = 49       // the bytes of a key and its revisions, which count towards that limit
	leaseCount     = 10_000
	pageKeys       = 500
	rewrittenKeys  = 20_000 // between a past revision and the job that reads it
	fewWatches     = 2_000
	manyWatches    = 20_000
	watchClients   = 50
	fanOutChanges  = 50
	probeInterval  = 10 * time.Millisecond
	jobDurationMax = 30 * time.Minute
)

var (
	jobName = flag.String("job", "", "run this heavy job instead of an operation, or 'probe'")
	jobKeys = flag.Int("keys", 500_000, "keys in the store, a multiple of 100")
)

type jobs struct {
	*clientv3.Client
	ctx context.Context
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func expect[T comparable](got, want T) {
	if got != want {
		log.Fatalf("%s: got %v, want %v", *jobName, got, want)
	}
}

func connect() *clientv3.Client {
	return must(clientv3.New(clientv3.Config{Endpoints: []string{*endpoint}, Logger: zap.NewNop()}))
}

// parallel calls work for each number below count.
func parallel(count, workers int, work func(int)) {
	var group sync.WaitGroup
	for first := range workers {
		group.Go(func() {
			for number := first; number < count; number += workers {
				work(number)
			}
		})
	}
	group.Wait()
}

// fill scatters the keys, because keys that arrive in order are the easy case for both systems.
func (j jobs) fill(keys int) {
	value := strings.Repeat("v", *size)
	parallel(keys/putsPerTxn, 4, func(txn int) {
		puts := make([]clientv3.Op, putsPerTxn)
		for at := range puts {
			number := txn*putsPerTxn + at
			puts[at] = clientv3.OpPut(fmt.Sprintf("%s%d/item-%08x", dataPrefix, number%4, uint32(number)*0x9E3779B1), value)
		}
		must(j.Txn(j.ctx).Then(puts...).Commit())
	})
}

func (j jobs) list(want int, options ...clientv3.OpOption) func() {
	return func() {
		expect(len(must(j.Get(j.ctx, dataPrefix, append(options, clientv3.WithPrefix())...)).Kvs), want)
	}
}

// pastRevision writes some of the keys again, and returns the revision before that.
func (j jobs) pastRevision() int64 {
	revision := must(j.Get(j.ctx, "/probe")).Header.Revision
	j.fill(min(rewrittenKeys, *jobKeys))
	return revision
}

// listInPages reads as Kubernetes does: every page at the same revision.
func (j jobs) listInPages(revision int64) {
	end := clientv3.WithRange(clientv3.GetPrefixRangeEnd(quarterPrefix))
	start, listed := quarterPrefix, 0
	for {
		page := must(j.Get(j.ctx, start, end, clientv3.WithRev(revision), clientv3.WithLimit(pageKeys)))
		listed += len(page.Kvs)
		if !page.More {
			break
		}
		start = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
	expect(listed, *jobKeys/4)
}

func watchedPrefix(number int) string {
	return fmt.Sprintf("/%s/%d/", *jobName, number)
}

// watch opens watches on the first prefixes in turn, from a revision or else from now. The group is done when
// each has received so many changes.
func (j jobs) watch(watches, prefixes, changes int, revision int64) *sync.WaitGroup {
	var received sync.WaitGroup
	options := []clientv3.OpOption{clientv3.WithPrefix(), clientv3.WithRev(revision), clientv3.WithCreatedNotify()}
	parallel(watchClients, watchClients, func(first int) {
		watcher := connect()
		for number := first; number < watches; number += watchClients {
			responses := watcher.Watch(j.ctx, watchedPrefix(number%prefixes), options...)
			expect((<-responses).Created, true)
			received.Go(func() {
				count := 0
				for response := range responses {
					if count += len(must(response.Events, response.Err())); count >= changes {
						break
					}
				}
				expect(count, changes)
			})
		}
	})
	return &received
}

// change writes one key under each of the first prefixes.
func (j jobs) change(prefixes int) {
	value := strings.Repeat("v", *size)
	parallel(prefixes, *clients, func(number int) { must(j.Put(j.ctx, watchedPrefix(number)+"key", value)) })
}

// prepare does the part of the job that is not measured, and returns the rest.
func (j jobs) prepare() func() {
	whole, write := clientv3.WithPrefix(), clientv3.OpPut("/written", "1")
	switch *jobName {
	case "fill":
		return func() { j.fill(*jobKeys) }
	case "count":
		return j.list(0, clientv3.WithCountOnly())
	case "keys":
		return j.list(*jobKeys, clientv3.WithKeysOnly())
	case "range":
		return j.list(*jobKeys)
	case "newest":
		return j.list(10, clientv3.WithSort(clientv3.SortByModRevision, clientv3.SortDescend), clientv3.WithLimit(10))
	case "changed":
		first := must(j.Get(j.ctx, dataPrefix, whole, clientv3.WithLimit(1))).Kvs[0]
		revision := must(j.Put(j.ctx, string(first.Key), string(first.Value))).Header.Revision
		return j.list(1, clientv3.WithMinModRev(revision))
	case "compare":
		exist := clientv3.Compare(clientv3.Version(dataPrefix), ">", 0).WithPrefix()
		return func() { expect(must(j.Txn(j.ctx).If(exist).Then(write).Commit()).Succeeded, true) }
	case "write-and-read":
		keys := min(*jobKeys/4, txnReadBytes/(*size+keyOverhead))
		read := clientv3.OpGet(quarterPrefix, whole, clientv3.WithLimit(int64(keys)))
		return func() {
			response := must(j.Txn(j.ctx).Then(write, read).Commit())
			expect(len(response.Responses[1].GetResponseRange().Kvs), keys)
		}
	case "pages":
		revision := j.pastRevision()
		return func() { j.listInPages(revision) }
	case "snapshot":
		return func() { expect(must(io.Copy(io.Discard, must(j.Snapshot(j.ctx)))) > int64(*jobKeys**size), true) }
	case "hash":
		return func() { must(j.HashKV(j.ctx, *endpoint, 0)) }
	case "fan-out":
		received := j.watch(fewWatches, 1, fanOutChanges, 0)
		return func() {
			for range fanOutChanges {
				j.change(1)
			}
			received.Wait()
		}
	case "watches":
		return func() {
			received := j.watch(manyWatches, manyWatches, 1, 0)
			j.change(manyWatches)
			received.Wait()
		}
	case "resume":
		revision := j.pastRevision()
		j.change(fewWatches)
		return func() { j.watch(fewWatches, fewWatches, 1, revision).Wait() }
	case "keepalive":
		leases := make([]clientv3.LeaseID, leaseCount)
		parallel(len(leases), *clients, func(at int) { leases[at] = must(j.Grant(j.ctx, 3600)).ID })
		return func() { parallel(len(leases), *clients, func(at int) { must(j.KeepAliveOnce(j.ctx, leases[at])) }) }
	case "delete":
		return func() { expect(must(j.Delete(j.ctx, dataPrefix, whole)).Deleted, int64(*jobKeys)) }
	case "compact":
		revision := must(j.Do(j.ctx, write)).Put().Header.Revision
		return func() { must(j.Compact(j.ctx, revision, clientv3.WithCompactPhysical())) }
	}
	log.Fatalf("there is no job %q", *jobName)
	return nil
}

// probe sends small requests until its input ends. It does not wait for responses, as many clients wouldn't.
func (j jobs) probe() {
	var ended atomic.Bool
	go func() {
		io.Copy(io.Discard, os.Stdin)
		ended.Store(true)
	}()
	var results client
	var lock sync.Mutex
	var group sync.WaitGroup
	began := time.Now()
	for ; !ended.Load(); time.Sleep(probeInterval) {
		for _, request := range []clientv3.Op{clientv3.OpPut("/probe", "1"), clientv3.OpGet("/probe")} {
			group.Go(func() {
				start := time.Now()
				_, err := j.Do(j.ctx, request)
				lock.Lock()
				defer lock.Unlock()
				results.times = append(results.times, time.Since(start))
				if err != nil {
					results.failures++
				}
			})
		}
	}
	group.Wait()
	report([]*client{&results}, time.Since(began))
}

// runJob prints a line when it is ready. A job then starts when its input ends, and the probe at once.
func runJob() {
	ctx, cancel := context.WithTimeout(context.Background(), jobDurationMax)
	defer cancel()
	j := jobs{connect(), ctx}
	must(j.Get(ctx, "/probe")) // opens the connection
	if *jobName == "probe" {
		fmt.Println("ready")
		j.probe()
		return
	}
	run := j.prepare()
	fmt.Println("ready")
	io.Copy(io.Discard, os.Stdin)
	began := time.Now()
	run()
	json.NewEncoder(os.Stdout).Encode(map[string]int64{"duration_us": time.Since(began).Microseconds()})
}
