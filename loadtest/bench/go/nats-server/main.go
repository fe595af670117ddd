// Runs the NATS server version that go.mod pins. Its one argument is the configuration file.
package main

import (
	"fmt"
	"os"

	"github.com/nats-io/nats-server/v2/server"
)

func main() {
	if len(os.Args) == 2 && os.Args[1] == "--version" {
		fmt.Println("nats-server", server.VERSION)
		return
	}
	options, err := server.ProcessConfigFile(os.Args[1])
	if err == nil {
		var running *server.Server
		if running, err = server.NewServer(options); err == nil {
			running.ConfigureLogger()
			running.Start()
			running.WaitForShutdown()
			return
		}
	}
	fmt.Fprintln(os.Stderr, err)
	os.Exit(1)
}
