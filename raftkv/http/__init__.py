"""The listeners and connections of the API port.

**The problem.** One thread serves every client, so each microsecond of a request counts. A plain request for
one key gets no task of its own.

    app.py               the server: its listeners, and a request's way to its handler and back
    http1_connection.py  one HTTP/1.1 connection: pipelining, timeouts and backpressure
    http2_connection.py  one HTTP/2 connection, and the limits on what it may cost
    http2_requests.py    an ordinary HTTP request on an HTTP/2 stream

HTTP/2 is mostly the carrier of gRPC. Clients begin with its preface (prior knowledge), or negotiate `h2` in
the TLS handshake. There is no `Upgrade: h2c`, which RFC 9113 has dropped. gRPC servers for Python take 0.4 ms
of CPU for a call, on the event loop that also sends Raft's heartbeats, so raftkv has its own.
"""
