// The heavy jobs of loadtest/bench/cases.py, and the small requests that run beside them.

package main

import (
	"context"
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
)

const (
	dataPrefix     = "/data/"
	quarterPrefix  = dataPrefix + "0/"
	putsPerTxn     = 100
	txnReadBytes   = 63 << 20 // just below the 64 MiB that raftkv lets a transaction read by default
	keyOverhead    = 49       // the bytes of a key and its revisions, which count towards that limit
	valueBytes     = 200
	writers        = 64
	pageKeys       = 500
	watchClients   = 50
	fanOutChanges  = 50
	probeInterval  = 10 * time.Millisecond
	jobDurationMax = 30 * time.Minute
)

var (
	jobName  = flag.String("job", "", "run this heavy job, or 'probe'")
	endpoint = flag.String("endpoint", "", "the host:port of the job's node")
	jobCount = flag.Int("count", 0, "the number of watches, leases or requests, in jobs that have those")
	jobKeys  = flag.Int("keys", 500_000, "keys in the store, a multiple of 2500")
)

type jobs struct {
	*clientv3.Client
	ctx context.Context
}

func expect[T comparable](got, want T) {
	if got != want {
		log.Fatalf("%s: got %v, want %v", *jobName, got, want)
	}
}

// fill scatters the keys, because keys that arrive in order are the easy case for both systems.
func (j jobs) fill(keys int) {
	value := strings.Repeat("v", valueBytes)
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

// pastRevision writes one in 25 of the keys again, and returns the revision before that.
func (j jobs) pastRevision() int64 {
	revision := must(j.Get(j.ctx, "/probe")).Header.Revision
	j.fill(*jobKeys / 25)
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
		watcher := dialEtcd(*endpoint)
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
	value := strings.Repeat("v", valueBytes)
	parallel(prefixes, writers, func(number int) { must(j.Put(j.ctx, watchedPrefix(number)+"key", value)) })
}

// prepare does the part of the job that is not measured, and returns the rest.
func (j jobs) prepare() func() {
	whole, write := clientv3.WithPrefix(), clientv3.OpPut("/written", "1")
	switch *jobName {
	case "fill":
		return func() { j.fill(*jobKeys) }
	case "small":
		return func() {
			for range *jobCount {
				must(j.Do(j.ctx, write))
				expect(len(must(j.Get(j.ctx, "/written")).Kvs), 1)
			}
		}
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
		keys := min(*jobKeys/4, txnReadBytes/(valueBytes+keyOverhead))
		read := clientv3.OpGet(quarterPrefix, whole, clientv3.WithLimit(int64(keys)))
		return func() {
			response := must(j.Txn(j.ctx).Then(write, read).Commit())
			expect(len(response.Responses[1].GetResponseRange().Kvs), keys)
		}
	case "pages":
		revision := j.pastRevision()
		return func() { j.listInPages(revision) }
	case "snapshot":
		return func() { expect(must(io.Copy(io.Discard, must(j.Snapshot(j.ctx)))) > int64(*jobKeys*valueBytes), true) }
	case "hash":
		return func() { must(j.HashKV(j.ctx, *endpoint, 0)) }
	case "fan-out":
		received := j.watch(*jobCount, 1, fanOutChanges, 0)
		return func() {
			for range fanOutChanges {
				j.change(1)
			}
			received.Wait()
		}
	case "watches":
		return func() {
			received := j.watch(*jobCount, *jobCount, 1, 0)
			j.change(*jobCount)
			received.Wait()
		}
	case "resume":
		revision := j.pastRevision()
		j.change(*jobCount)
		return func() { j.watch(*jobCount, *jobCount, 1, revision).Wait() }
	case "keepalive":
		leases := make([]clientv3.LeaseID, *jobCount)
		parallel(len(leases), writers, func(at int) { leases[at] = must(j.Grant(j.ctx, 3600)).ID })
		return func() { parallel(len(leases), writers, func(at int) { must(j.KeepAliveOnce(j.ctx, leases[at])) }) }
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
	var seen tally
	var group sync.WaitGroup
	began := time.Now()
	for again := true; again; again = !ended.Load() {
		for _, operation := range []clientv3.Op{clientv3.OpPut("/probe", "1"), clientv3.OpGet("/probe")} {
			group.Go(func() {
				seen.send(j.ctx, func(ctx context.Context) error {
					_, err := j.Do(ctx, operation)
					return err
				})
			})
		}
		time.Sleep(probeInterval)
	}
	group.Wait()
	seen.report(time.Since(began))
}

// runJob prints a line when it is ready. A job then starts when its input ends, and the probe at once.
func runJob() {
	ctx, cancel := context.WithTimeout(context.Background(), jobDurationMax)
	defer cancel()
	j := jobs{dialEtcd(*endpoint), ctx}
	must(j.Get(ctx, "/probe")) // opens the connection
	if *jobName == "probe" {
		fmt.Println("ready")
		j.probe()
		return
	}
	run := j.prepare()
	fmt.Println("ready")
	io.Copy(io.Discard, os.Stdin)
	var seen tally
	began := time.Now()
	seen.send(ctx, func(context.Context) error {
		run()
		return nil
	})
	seen.report(time.Since(began))
}
