"""The listeners and connections of the API port.

**The problem.** One thread serves every client, so no client may make it wait or hold unbounded memory.

    app.py               the server: builds the pipeline, and owns what connections share
    listeners.py         the listening sockets
    connection.py        what both versions of HTTP have in common; `response_heads.py` has their headers
    http1_connection.py  one HTTP/1.1 connection; it names its parts
    http2_connection.py  one HTTP/2 connection; it names its parts
    http2_requests.py    an ordinary HTTP request on an HTTP/2 stream; `http2_transport.py` is for watches

HTTP/2 is mostly used for gRPC. Clients begin with its preface (prior knowledge), or negotiate `h2` in
the TLS handshake. There is no `Upgrade: h2c`, which RFC 9113 has dropped. gRPC servers for Python take 0.4 ms
of CPU for a call, on the event loop that also sends Raft's heartbeats, so raftkv has its own.
"""
