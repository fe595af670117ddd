// Writes a key through the etcd Go client, with the gRPC service config in service-config.json.
// The arguments are the endpoints.
//
// The client ignores a service config unless its own is disabled, and skips health checks unless their
// package is imported.
package main

import (
	"context"
	"log"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	_ "google.golang.org/grpc/health"
)

func main() {
	config, err := os.ReadFile("service-config.json")
	if err != nil {
		log.Fatal(err)
	}
	client, err := clientv3.New(clientv3.Config{
		Endpoints: os.Args[1:],
		DialOptions: []grpc.DialOption{
			grpc.WithDisableServiceConfig(),
			grpc.WithDefaultServiceConfig(string(config)),
		},
	})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	if _, err := client.Put(ctx, "greeting", "hello"); err != nil {
		log.Fatal(err)
	}
}
