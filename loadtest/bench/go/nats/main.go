// A load generator for NATS JetStream's key-value store, through its own Go client. Prints one line of JSON.
//
// Each client has its own connection and one request in flight.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"os"
	"sort"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const keys = 1000

func key(number int) string { return fmt.Sprintf("bench/%05d", number) }

// value matches requests.value: exactly size characters, different for each key and tag.
func value(number int, tag string, size int) []byte {
	text := fmt.Sprintf("%s:%05d.", tag, number)
	return []byte(strings.Repeat(text, size/len(text)+1)[:size])
}

func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func bucket(context context.Context, endpoint string, create bool) jetstream.KeyValue {
	connection, err := nats.Connect("nats://" + endpoint)
	check(err)
	stream, err := jetstream.New(connection)
	check(err)
	if create {
		store, err := stream.CreateOrUpdateKeyValue(context, jetstream.KeyValueConfig{
			Bucket: "bench", Replicas: 3, Storage: jetstream.FileStorage,
		})
		check(err)
		return store
	}
	store, err := stream.KeyValue(context, "bench")
	check(err)
	return store
}

func main() {
	endpoint := flag.String("endpoint", "127.0.0.1:4222", "host:port")
	clients := flag.Int("clients", 64, "requests in flight")
	seconds := flag.Int("seconds", 5, "duration")
	operation := flag.String("operation", "put", "a load (put, stale) or a single action (create, store, fetch, leader)")
	size := flag.Int("value-bytes", 128, "size of each value")
	tag := flag.String("tag", "x", "prefix of each value")
	number := flag.Int("key", 0, "for fetch")
	timeout := flag.Duration("timeout", 10*time.Second, "deadline of a single action, or grace after a load")
	flag.Parse()
	load := time.Duration(0)
	if *operation == "put" || *operation == "stale" {
		load = time.Duration(*seconds) * time.Second
	}
	background, cancel := context.WithTimeout(context.Background(), load+*timeout)
	defer cancel()

	switch *operation {
	case "create":
		bucket(background, *endpoint, true)
		return
	case "store":
		store, lines := bucket(background, *endpoint, false), bufio.NewScanner(os.Stdin)
		lines.Buffer(nil, 1<<20)
		for lines.Scan() { // each line is a key number, a space and the value
			number, content, _ := strings.Cut(lines.Text(), " ")
			index, err := strconv.Atoi(number)
			check(err)
			_, err = store.Put(background, key(index), []byte(content))
			check(err)
		}
		check(lines.Err())
		return
	case "fetch":
		found, err := bucket(background, *endpoint, false).Get(background, key(*number))
		check(err)
		fmt.Print(string(found.Value()))
		return
	case "leader":
		status, err := bucket(background, *endpoint, false).Status(background)
		check(err)
		information := status.(*jetstream.KeyValueBucketStatus).StreamInfo()
		fmt.Println(information.Cluster.Leader, information.State.LastSeq)
		return
	}

	stores := make([]jetstream.KeyValue, *clients)
	for i := range stores {
		stores[i] = bucket(background, *endpoint, false)
	}
	latencies := make([][]int64, *clients)
	var failures, position atomic.Int64
	began := time.Now()
	end := began.Add(time.Duration(*seconds) * time.Second)
	var group sync.WaitGroup
	for i := range stores {
		group.Add(1)
		go func() {
			defer group.Done()
			for time.Now().Before(end) {
				number := int(position.Add(1)-1) % keys // cycles through the keys, like wrk.lua
				start := time.Now()
				var err error
				if *operation == "put" {
					_, err = stores[i].Put(background, key(number), value(number, *tag, *size))
				} else {
					_, err = stores[i].Get(background, key(number))
				}
				if err != nil {
					failures.Add(1)
					continue
				}
				latencies[i] = append(latencies[i], time.Since(start).Microseconds())
			}
		}()
	}
	group.Wait()
	took := time.Since(began)
	var all []int64
	for _, each := range latencies {
		all = append(all, each...)
	}
	sort.Slice(all, func(a, b int) bool { return all[a] < all[b] })
	at := func(share float64) int64 {
		if len(all) == 0 {
			return 0
		}
		return all[int(share*float64(len(all)-1))]
	}
	fmt.Printf("{\"requests\": %d, \"errors\": %d, \"duration_us\": %d, \"p50_us\": %d, \"p99_us\": %d, \"max_us\": %d}\n",
		len(all), failures.Load(), took.Microseconds(), at(0.5), at(0.99), at(1))
}
