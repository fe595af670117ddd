// Writes keys over one shared HTTP/2 connection. See test_restart_with_other_clients.py.
package main

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"
)

func put(url string) error {
	request, _ := http.NewRequest("PUT", url, strings.NewReader("v"))
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != 201 || response.ProtoMajor != 2 {
		return fmt.Errorf("%s %s", response.Proto, response.Status)
	}
	_, err = io.ReadAll(response.Body)
	return err
}

func main() {
	prefix, running, urls := os.Args[1], os.Args[2], os.Args[3:]
	var writers sync.WaitGroup
	for writer, url := range urls {
		writers.Add(1)
		go func(writer int, url string) {
			defer writers.Done()
			for count := 0; ; count++ {
				if _, err := os.Stat(running); err != nil {
					return
				}
				key := prefix + strconv.Itoa(writer) + "/" + strconv.Itoa(count)
				if err := put(url + "/v1/kv/" + key); err != nil {
					fmt.Println(key, err)
					time.Sleep(200 * time.Millisecond)
				} else {
					fmt.Println(key, "created")
				}
			}
		}(writer, url)
	}
	writers.Wait()
}
