// Measures raftkv's and etcd's watches in the same way, and prints one line of JSON. loadtest/bench/load.py
// builds it.
//
// Each watcher and writer has its own connection. Watchers record the revision of every event, and writers
// that of every acknowledged write. No client library is used, so that reading an event costs about the same
// over HTTP/1.1 and gRPC.
//
// With -hold, each watch is on its own key and stays open until standard input ends.
package main

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"net"
	"os"
	"sort"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	keys        = 1000
	catchUp     = 10 * time.Second // after the last write, for watchers that are behind
	openAtOnce  = 64
	bufferBytes = 16 << 10 // per connection; no message is longer
)

// client is one connection, to either system.
type client interface {
	// watch returns once a watch on start <= key < end is established.
	watch(start, end string) error
	// changes calls onChange with each event's revision until the connection ends.
	changes(onChange func(revision int64)) error
	// put returns the revision of the write.
	put(key, value string) (int64, error)
}

type watcher struct {
	client   client
	last     atomic.Int64 // revision
	count    atomic.Int64
	wrong    atomic.Int64 // events that were out of sequence
	arrivals []arrival
}

type arrival struct {
	revision int64
	at       time.Time
}

type written struct {
	revision           int64
	sent, acknowledged time.Time
}

func main() {
	system := flag.String("system", "raftkv", "raftkv or etcd")
	endpoint := flag.String("endpoint", "127.0.0.1:8400", "host:port")
	watching := flag.Int("watchers", 1, "watchers of the prefix that is written")
	writing := flag.Int("writers", 64, "writers, each with one write in flight")
	rate := flag.Int("rate", 0, "writes per second, which also records latencies; 0 is unlimited")
	seconds := flag.Int("seconds", 5, "duration of the writes")
	size := flag.Int("value-bytes", 128, "size of each value")
	hold := flag.Bool("hold", false, "only open the watches, each on its own key")
	flag.Parse()

	dial := func() client { return connect(*system, *endpoint) }
	watchers := open(*watching, dial, *hold)
	if *hold {
		fmt.Printf("{\"watchers\": %d}\n", len(watchers))
		io.Copy(io.Discard, os.Stdin)
		return
	}
	for _, each := range watchers {
		go each.follow(*rate > 0)
	}
	began := time.Now()
	writes := write(*writing, dial, *rate, time.Duration(*seconds)*time.Second, strings.Repeat("v", *size))
	wrote := time.Since(began)
	caughtUp := wait(watchers, newest(writes))
	report(watchers, writes, wrote, time.Since(began), caughtUp)
}

func open(count int, dial func() client, distinctKeys bool) []*watcher {
	watchers := make([]*watcher, count)
	var group sync.WaitGroup
	slots := make(chan struct{}, openAtOnce)
	for i := range watchers {
		group.Add(1)
		slots <- struct{}{}
		go func(i int) {
			defer group.Done()
			start, end := "watched/", "watched0"
			if distinctKeys {
				start = fmt.Sprintf("idle/%05d", i)
				end = start + "\x00"
			}
			watchers[i] = &watcher{client: dial()}
			check(watchers[i].client.watch(start, end))
			<-slots
		}(i)
	}
	group.Wait()
	return watchers
}

func (w *watcher) follow(timed bool) {
	err := w.client.changes(func(revision int64) {
		if last := w.last.Load(); last != 0 && revision != last+1 {
			w.wrong.Add(1)
		}
		if timed {
			w.arrivals = append(w.arrivals, arrival{revision, time.Now()})
		}
		w.count.Add(1)
		w.last.Store(revision)
	})
	check(fmt.Errorf("a watch ended: %w", err))
}

func write(writers int, dial func() client, rate int, duration time.Duration, value string) []written {
	found := make([][]written, writers)
	clients := make([]client, writers)
	for i := range clients {
		clients[i] = dial()
	}
	began := time.Now()
	var group sync.WaitGroup
	for i := range clients {
		group.Add(1)
		go func(i int) {
			defer group.Done()
			for number := i; time.Since(began) < duration; number += writers {
				if rate > 0 {
					time.Sleep(time.Until(began.Add(time.Duration(number) * time.Second / time.Duration(rate))))
				}
				sent := time.Now()
				revision, err := clients[i].put(fmt.Sprintf("watched/%05d", number%keys), value)
				check(err)
				found[i] = append(found[i], written{revision, sent, time.Now()})
			}
		}(i)
	}
	group.Wait()
	var all []written
	for _, each := range found {
		all = append(all, each...)
	}
	return all
}

func newest(writes []written) int64 {
	var last int64
	for _, each := range writes {
		if each.revision > last {
			last = each.revision
		}
	}
	return last
}

// wait reports whether all watchers reached the revision in time.
func wait(watchers []*watcher, revision int64) bool {
	deadline := time.Now().Add(catchUp)
	for _, each := range watchers {
		for each.last.Load() < revision {
			if time.Now().After(deadline) {
				return false
			}
			time.Sleep(time.Millisecond)
		}
	}
	return true
}

func report(watchers []*watcher, writes []written, wrote, took time.Duration, caughtUp bool) {
	var changes, wrong int64
	for _, each := range watchers {
		changes += each.count.Load()
		wrong += each.wrong.Load()
		if caughtUp && each.count.Load() != int64(len(writes)) {
			wrong++
		}
	}
	result := map[string]any{
		"writes": len(writes), "write_us": wrote.Microseconds(),
		"changes": changes, "changes_us": took.Microseconds(), "caught_up": caughtUp, "wrong": wrong,
	}
	sent := lags(watchers, writes, func(each written) time.Time { return each.sent })
	acknowledged := lags(watchers, writes, func(each written) time.Time { return each.acknowledged })
	if len(sent) > 0 {
		result["sent_p50_us"], result["sent_p99_us"] = sent[len(sent)/2], sent[len(sent)*99/100]
		result["p50_us"], result["p99_us"] = acknowledged[len(sent)/2], acknowledged[len(sent)*99/100]
	}
	line, err := json.Marshal(result)
	check(err)
	fmt.Println(string(line))
}

// lags returns the sorted delays in µs from since(write) to each event's arrival.
func lags(watchers []*watcher, writes []written, since func(written) time.Time) (found []int64) {
	began := make(map[int64]time.Time, len(writes))
	for _, each := range writes {
		began[each.revision] = since(each)
	}
	for _, watcher := range watchers {
		for _, each := range watcher.arrivals {
			if at, ok := began[each.revision]; ok {
				found = append(found, each.at.Sub(at).Microseconds())
			}
		}
	}
	sort.Slice(found, func(a, b int) bool { return found[a] < found[b] })
	return found
}

func connect(system, endpoint string) client {
	connection, err := net.DialTimeout("tcp", endpoint, 10*time.Second)
	check(err)
	reader := bufio.NewReaderSize(connection, bufferBytes)
	if system == "etcd" {
		return newGrpc(connection, reader, endpoint)
	}
	return &plain{connection, reader, endpoint}
}

func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// --- raftkv: HTTP/1.1 -------------------------------------------------------------------------------------

type plain struct {
	connection net.Conn
	reader     *bufio.Reader
	host       string
}

func (p *plain) watch(start, end string) error {
	_, err := fmt.Fprintf(p.connection,
		"GET /v1/watch?start=%s&end=%s HTTP/1.1\r\nHost: %s\r\nAccept: application/x-ndjson\r\n\r\n",
		escaped(start), escaped(end), p.host)
	if err == nil {
		_, err = p.head()
	}
	return err
}

func escaped(key string) string { return strings.ReplaceAll(key, "\x00", "%00") }

// changes parses the lines that are messages, and skips the chunk framing.
func (p *plain) changes(onChange func(revision int64)) error {
	begins, goesOn := []byte(`{"revision":`), []byte(`,"changes"`)
	for {
		line, err := p.reader.ReadSlice('\n')
		if err != nil {
			return err
		}
		if !bytes.HasPrefix(line, begins) {
			continue
		}
		revision, at := int64(0), len(begins)
		for ; line[at] >= '0' && line[at] <= '9'; at++ {
			revision = revision*10 + int64(line[at]-'0')
		}
		if bytes.HasPrefix(line[at:], goesOn) {
			onChange(revision)
		}
	}
}

func (p *plain) put(key, value string) (int64, error) {
	_, err := fmt.Fprintf(p.connection, "PUT /v1/kv/%s HTTP/1.1\r\nHost: %s\r\nContent-Length: %d\r\n\r\n%s",
		key, p.host, len(value), value)
	if err != nil {
		return 0, err
	}
	length, err := p.head()
	if err != nil {
		return 0, err
	}
	body := make([]byte, length)
	if _, err = io.ReadFull(p.reader, body); err != nil {
		return 0, err
	}
	var response struct{ Revision int64 }
	err = json.Unmarshal(body, &response)
	return response.Revision, err
}

// head reads the response headers and returns the Content-Length.
func (p *plain) head() (int, error) {
	length := 0
	first, err := p.reader.ReadString('\n')
	for line := first; err == nil && line != "\r\n"; {
		line, err = p.reader.ReadString('\n')
		if name, value, found := strings.Cut(line, ": "); found && strings.EqualFold(name, "content-length") {
			length, err = strconv.Atoi(strings.TrimSpace(value))
		}
	}
	if err == nil && !strings.HasPrefix(first, "HTTP/1.1 20") {
		err = fmt.Errorf("unexpected status %q", first)
	}
	return length, err
}

// --- etcd: gRPC, which is HTTP/2 and protobuf ---------------------------------------------------------------

// Frame types and flags (RFC 9113, section 6).
const (
	dataFrame, headersFrame, resetFrame, settingsFrame, pingFrame, goAwayFrame, windowFrame = 0, 1, 3, 4, 6, 7, 8

	endsStream, acknowledges, endsHeaders = 0x1, 0x1, 0x4
)

type grpc struct {
	connection net.Conn
	reader     *bufio.Reader
	host       string
	stream     uint32 // of the last request
	ended      bool   // whether that stream has ended
	rest       []byte // received bytes that do not yet form a message
}

func newGrpc(connection net.Conn, reader *bufio.Reader, host string) *grpc {
	g := &grpc{connection: connection, reader: reader, host: host}
	// Open the stream and connection windows fully, so that flow control never blocks the server.
	check(g.send([]byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"),
		frame(settingsFrame, 0, 0, []byte{0, 4, 0x7f, 0xff, 0xff, 0xff}),
		frame(windowFrame, 0, 0, []byte{0x7f, 0xff, 0, 0})))
	return g
}

func (g *grpc) watch(start, end string) error {
	create := append(field(1, []byte(start)), field(2, []byte(end))...)
	if err := g.call("/etcdserverpb.Watch/Watch", field(1, create), 0); err != nil {
		return err
	}
	_, err := g.message() // the "created" response
	return err
}

func (g *grpc) changes(onChange func(revision int64)) error {
	for {
		response, err := g.message()
		if err != nil {
			return err
		}
		fields(response, func(number int, _ uint64, event []byte) {
			if number == 11 { // WatchResponse.events
				onChange(integer(inner(event, 2), 3)) // Event.kv, KeyValue.mod_revision
			}
		})
	}
}

func (g *grpc) put(key, value string) (int64, error) {
	request := append(field(1, []byte(key)), field(2, []byte(value))...)
	if err := g.call("/etcdserverpb.KV/Put", request, endsStream); err != nil {
		return 0, err
	}
	response, err := g.message()
	if err != nil {
		return 0, err
	}
	revision := integer(inner(response, 1), 3) // PutResponse.header, ResponseHeader.revision
	for !g.ended && err == nil {
		err = g.receive()
	}
	return revision, err
}

func (g *grpc) call(path string, message []byte, flags byte) error {
	if g.stream++; g.stream%2 == 0 { // client stream ids are odd
		g.stream++
	}
	g.ended = false
	head := []byte{0x83, 0x86} // :method POST, :scheme http: HPACK's static table (RFC 7541, appendix A)
	for _, each := range [][2]string{
		{"\x04", path}, {"\x01", g.host}, {"\x0f\x10", "application/grpc"}, {"\x00\x02te", "trailers"},
	} {
		head = append(append(append(head, each[0]...), byte(len(each[1]))), each[1]...)
	}
	prefixed := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...)
	return g.send(frame(headersFrame, endsHeaders, g.stream, head), frame(dataFrame, flags, g.stream, prefixed))
}

func (g *grpc) send(parts ...[]byte) error {
	_, err := g.connection.Write(bytes.Join(parts, nil))
	return err
}

// message returns the stream's next message, which is valid until the next call.
func (g *grpc) message() ([]byte, error) {
	for {
		if len(g.rest) >= 5 {
			if end := 5 + int(binary.BigEndian.Uint32(g.rest[1:])); len(g.rest) >= end {
				found := g.rest[5:end]
				g.rest = g.rest[end:]
				return found, nil
			}
		}
		if g.ended {
			return nil, fmt.Errorf("the call ended without a response")
		}
		if err := g.receive(); err != nil {
			return nil, err
		}
	}
}

// receive reads and handles one frame.
func (g *grpc) receive() error {
	var head [9]byte
	if _, err := io.ReadFull(g.reader, head[:]); err != nil {
		return err
	}
	length, kind, flags := int(head[0])<<16|int(head[1])<<8|int(head[2]), head[3], head[4]
	if kind == dataFrame {
		at := len(g.rest)
		g.rest = append(g.rest, make([]byte, length)...)
		g.ended = flags&endsStream != 0
		_, err := io.ReadFull(g.reader, g.rest[at:])
		return err
	}
	payload := make([]byte, length)
	if _, err := io.ReadFull(g.reader, payload); err != nil {
		return err
	}
	switch {
	case kind == headersFrame:
		g.ended = flags&endsStream != 0
	case kind == resetFrame || kind == goAwayFrame:
		return fmt.Errorf("the server ended the call: %q", payload)
	case (kind == settingsFrame || kind == pingFrame) && flags&acknowledges == 0:
		if kind == settingsFrame {
			payload = nil
		}
		return g.send(frame(kind, acknowledges, 0, payload))
	}
	return nil
}

func frame(kind, flags byte, stream uint32, payload []byte) []byte {
	length := len(payload)
	head := []byte{byte(length >> 16), byte(length >> 8), byte(length), kind, flags}
	return append(binary.BigEndian.AppendUint32(head, stream), payload...)
}

// field encodes a length-delimited protobuf field.
func field(number int, value []byte) []byte {
	head := binary.AppendUvarint([]byte{byte(number<<3 | 2)}, uint64(len(value)))
	return append(head, value...)
}

// fields calls found with each field's number, and its varint value or its bytes.
func fields(message []byte, found func(number int, value uint64, inner []byte)) {
	for len(message) > 0 {
		tag, size := binary.Uvarint(message)
		message = message[size:]
		value, size := binary.Uvarint(message)
		message = message[size:]
		var inner []byte
		if tag&7 == 2 {
			inner, message = message[:value], message[value:]
		}
		found(int(tag>>3), value, inner)
	}
}

func inner(message []byte, wanted int) (found []byte) {
	fields(message, func(number int, _ uint64, inner []byte) {
		if number == wanted {
			found = inner
		}
	})
	return found
}

func integer(message []byte, wanted int) (found int64) {
	fields(message, func(number int, value uint64, _ []byte) {
		if number == wanted {
			found = int64(value)
		}
	})
	return found
}
