// Runs one case of loadtest/bench/matrix.py through etcd's Go client, and prints one line of JSON.
//
// Each client has one request in flight, and checks every response. With -fill, the program only writes the
// keys that the case reads, so that the caller can leave that out of the servers' CPU time.
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	connections = 8 // to each endpoint
	putKeys     = 1000
	listKeys    = 500
)

var (
	endpoint  = flag.String("endpoint", "127.0.0.1:2379", "host:port, or several with commas between them")
	operation = flag.String("operation", "put", "put, get, update or list")
	size      = flag.Int("value-bytes", 128, "size of each value")
	clients   = flag.Int("clients", 64, "requests in flight")
	seconds   = flag.Int("seconds", 2, "duration")
	fill      = flag.Bool("fill", false, "write the keys of the case, and measure nothing")
)

type client struct {
	kv       clientv3.KV
	number   int
	value    string
	revision int64 // of its key, for updates
	times    []time.Duration
	failures int
}

func prefix() string        { return fmt.Sprintf("%s/%d/", *operation, *size) }
func key(number int) string { return fmt.Sprintf("%s%04d", prefix(), number) }

func (c *client) put(ctx context.Context) error {
	_, err := c.kv.Put(ctx, key((c.number*putKeys / *clients + len(c.times))%putKeys), c.value)
	return err
}

func (c *client) get(ctx context.Context) error {
	return c.read(ctx, 1, key(c.number))
}

func (c *client) list(ctx context.Context) error {
	return c.read(ctx, listKeys, prefix(), clientv3.WithPrefix(), clientv3.WithLimit(listKeys))
}

func (c *client) read(ctx context.Context, want int, key string, options ...clientv3.OpOption) error {
	response, err := c.kv.Get(ctx, key, options...)
	if err != nil {
		return err
	}
	if len(response.Kvs) != want || len(response.Kvs[want-1].Value) != *size {
		return errors.New("the response has the wrong keys")
	}
	c.revision = response.Kvs[0].ModRevision
	return nil
}

// update is Kubernetes' write: put if the key is unchanged, else get it.
func (c *client) update(ctx context.Context) error {
	name := key(c.number)
	response, err := c.kv.Txn(ctx).
		If(clientv3.Compare(clientv3.ModRevision(name), "=", c.revision)).
		Then(clientv3.OpPut(name, c.value)).
		Else(clientv3.OpGet(name)).
		Commit()
	if err != nil {
		return err
	}
	if !response.Succeeded {
		return errors.New("the key has changed, although only this client writes it")
	}
	c.revision = response.Header.Revision
	return nil
}

func (c *client) fill(ctx context.Context) {
	count := map[string]int{"get": *clients, "update": *clients, "list": listKeys}[*operation]
	for number := c.number; number < count; number += *clients {
		if _, err := c.kv.Put(ctx, key(number), c.value); err != nil {
			log.Fatal(err)
		}
	}
}

// connect opens the connection before the clock starts, and learns the revision of the client's key.
func (c *client) connect(ctx context.Context) {
	if err := c.get(ctx); err != nil && *operation != "put" {
		log.Fatal(err)
	}
}

func (c *client) run(ctx context.Context, end time.Time) {
	request := map[string]func(context.Context) error{
		"put": c.put, "get": c.get, "update": c.update, "list": c.list,
	}[*operation]
	for start := time.Now(); start.Before(end); start = time.Now() {
		if request(ctx) == nil {
			c.times = append(c.times, time.Since(start))
		} else {
			c.failures++
		}
	}
}

func each(all []*client, work func(*client)) {
	var group sync.WaitGroup
	for _, c := range all {
		group.Go(func() { work(c) })
	}
	group.Wait()
}

func main() {
	flag.Parse()
	if *jobName != "" {
		runJob()
		return
	}
	value := make([]byte, *size)
	rand.Read(value)
	var all []*client
	endpoints := strings.Split(*endpoint, ",")
	shared := connections * len(endpoints)
	for number := range *clients {
		c := &client{number: number, value: string(value)}
		if number < shared {
			own := []string{endpoints[number%len(endpoints)]}
			connection, err := clientv3.New(clientv3.Config{Endpoints: own, Logger: zap.NewNop()})
			if err != nil {
				log.Fatal(err)
			}
			c.kv = connection
		} else {
			c.kv = all[number%shared].kv
		}
		all = append(all, c)
	}
	// Every call has a deadline, as in real use: its header changes with each call, which costs the server.
	ctx, cancel := context.WithTimeout(context.Background(), time.Duration(*seconds+20)*time.Second)
	defer cancel()
	if *fill {
		each(all, func(c *client) { c.fill(ctx) })
		fmt.Println("{}")
		return
	}
	each(all, func(c *client) { c.connect(ctx) })
	began := time.Now()
	each(all, func(c *client) { c.run(ctx, began.Add(time.Duration(*seconds)*time.Second)) })
	report(all, time.Since(began))
}

func report(all []*client, took time.Duration) {
	var times []time.Duration
	failures := 0
	for _, c := range all {
		times = append(times, c.times...)
		failures += c.failures
	}
	slices.Sort(times)
	percentile := func(share float64) int64 {
		if len(times) == 0 {
			return 0
		}
		return times[int(share*float64(len(times)-1))].Microseconds()
	}
	json.NewEncoder(os.Stdout).Encode(map[string]int64{
		"requests": int64(len(times)), "errors": int64(failures), "duration_us": took.Microseconds(),
		"p50_us": percentile(0.5), "p99_us": percentile(0.99), "max_us": percentile(1),
	})
}
