"""The listeners and connections of the API port.

**The problem.** One thread serves every client, so no client may make it wait or hold unbounded memory.

    app.py              the server: builds the pipeline, and owns what connections share
    listeners.py        the listening sockets
    connection.py       what connections of both versions have in common
    response_heads.py   the headers that every response has
    http1.py            one HTTP/1.1 connection
    http2.py            one HTTP/2 connection
    http2_requests.py   an ordinary HTTP request on an HTTP/2 stream
    http2_transport.py  lets a watch write to such a stream as it would to a socket

The server and its connections run only on the node's event loop, which owns all their state.

HTTP/2 is mostly used for gRPC. Clients begin with its preface (prior knowledge), or negotiate `h2` in
the TLS handshake. There is no `Upgrade: h2c`, which RFC 9113 has dropped. gRPC servers for Python take 0.4 ms
of CPU for a call, on the event loop that also sends Raft's heartbeats, so raftkv has its own.
"""
