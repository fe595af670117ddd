// The benchmark's load generator.
//
// The first line of its input describes a load. It connects, writes the keys, and sends one request from each
// client. Each further line orders a turn of that load. It answers every line with a report, as one line of JSON.
// Connections stay open between orders, so that a turn of a fraction of a second measures only requests.
// With -job, it runs one heavy job instead: see jobs.go. With -deployed, it takes the orders of deployed.go.
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"slices"
	"sync"
	"time"
)

const (
	connections = 8    // to each endpoint, for protocols that carry many requests on one connection
	storedKeys  = 1000 // which puts and gets visit in turn
	timeout     = 20 * time.Second
)

// A load is a number of clients that each keep one request in flight.
type load struct {
	Protocol   string   `json:"protocol"`
	Endpoints  []string `json:"endpoints"`
	Operation  string   `json:"operation"`
	ValueBytes int      `json:"value_bytes"`
	Clients    int      `json:"clients"`
}

type order struct {
	Seconds float64 `json:"seconds"`
}

type request func(context.Context) error

// A tally is what some clients have seen.
type tally struct {
	sync.Mutex
	latencies []time.Duration
	failures  int
	failure   string // the latest

	listsLatencies bool // in its report, so that several reports can be merged
}

func (t *tally) send(ctx context.Context, r request) {
	began := time.Now()
	t.add(began, r(ctx))
}

func (t *tally) add(began time.Time, err error) {
	took := time.Since(began)
	t.Lock()
	defer t.Unlock()
	t.latencies = append(t.latencies, took)
	if err != nil {
		t.failures++
		t.failure = err.Error()
	}
}

func (t *tally) report(took time.Duration) {
	slices.Sort(t.latencies)
	last := len(t.latencies) - 1
	report := map[string]any{
		"requests": len(t.latencies), "failures": t.failures, "failure": t.failure, "seconds": took.Seconds(),
		"p99_s": t.latencies[last*99/100].Seconds(), "longest_s": t.latencies[last].Seconds(),
	}
	if t.listsLatencies {
		report["latencies_ns"] = t.latencies
	}
	json.NewEncoder(os.Stdout).Encode(report)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](result T, err error) T {
	check(err)
	return result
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

// Each size of value has its own keys, so that loads with different sizes can take turns.
func storedKey(number, size int) string { return fmt.Sprintf("%d-%04d", size, number%storedKeys) }

// prepare connects, writes the keys, and returns the request of each client.
func prepare(l load) (requests []request) {
	stores := make([][connections]store, len(l.Endpoints))
	for at, endpoint := range l.Endpoints {
		for number := range connections {
			stores[at][number] = dial(l.Protocol, endpoint)
		}
	}
	value := make([]byte, l.ValueBytes)
	rand.Read(value)
	if l.Operation != "update" {
		parallel(storedKeys, 64, func(number int) {
			check(stores[0][number%connections].put(context.Background(), storedKey(number, len(value)), value))
		})
	}
	for client := range l.Clients {
		own := stores[client%len(stores)][client/len(stores)%connections]
		requests = append(requests, requestOf(l, client, own, value))
	}
	return requests
}

func requestOf(l load, client int, s store, value []byte) request {
	number := client * storedKeys / l.Clients
	switch l.Operation {
	case "put":
		return func(ctx context.Context) error {
			number++
			return s.put(ctx, storedKey(number, len(value)), value)
		}
	case "get", "stale":
		return func(ctx context.Context) error {
			number++
			return getExpecting(ctx, s, storedKey(number, len(value)), l.Operation == "stale", len(value))
		}
	case "uncached":
		return func(ctx context.Context) error {
			number++
			return s.(httpStore).getWithID(ctx, storedKey(number, len(value)), fmt.Sprint(client, "-", number))
		}
	case "update":
		return s.(etcdStore).updater(fmt.Sprintf("own-%04d", client), value)
	}
	log.Fatalf("there is no operation %q", l.Operation)
	return nil
}

func run(requests []request, duration time.Duration) {
	// Every call has a deadline, as in real use. Its header changes with each call, which costs the server.
	ctx, cancel := context.WithTimeout(context.Background(), duration+timeout)
	defer cancel()
	var seen tally
	began := time.Now()
	parallel(len(requests), len(requests), func(client int) {
		for again := true; again; again = time.Since(began) < duration {
			seen.send(ctx, requests[client])
		}
	})
	seen.report(time.Since(began))
}

func main() {
	isDeployed := flag.Bool("deployed", false, "load a cluster that has TLS and users")
	flag.Parse()
	if *isDeployed {
		runDeployed(json.NewDecoder(os.Stdin))
		return
	}
	if *jobName != "" {
		runJob()
		return
	}
	orders := json.NewDecoder(os.Stdin)
	var l load
	check(orders.Decode(&l))
	requests := prepare(l)
	run(requests, 0)
	for {
		var next order
		err := orders.Decode(&next)
		if err == io.EOF {
			return
		}
		check(err)
		run(requests, time.Duration(next.Seconds*float64(time.Second)))
	}
}
