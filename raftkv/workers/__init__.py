"""Worker processes that serve a node's clients, so that the node has time for consensus (`--workers`).

**The problem.** One thread runs a node. A write takes 50 µs of it, of which only 15 are for the log, the disk
and the data. The rest is HTTP. Client work such as TLS handshakes also delays heartbeats.

**The design.** Workers share the API's port and speak TLS and HTTP. Data and decisions stay with the node.

- A small request for one key, or a small transaction, is decoded and authorized by the worker, with the
  node's own pipeline. The requests of one loop iteration go to the node as one message, which holds commands
  and keys and no HTTP.
- For any other request, the worker **lends** the client's connection to the node, whose own HTTP server
  responds. The worker only copies bytes until every request has its response, so a new route needs no change
  here.
- A **watch** begins as such a request. Then the worker takes the connection back, and holds the watch. It
  requests the next events once for all watches at the same position, and fans them out to the clients. With
  HTTP/2, and so with etcd's API, watches stay with the node.

**Where to start.**

    frames.py       the protocol on the Unix sockets between node and worker
    server.py       in a worker: the HTTP server, and what differs from the node's
    node.py         in a worker: the link, and a proxy for the node's service
    lending.py      in a worker: connections that are lent to the node
    watches.py      in a worker: the watches that it holds
    processes.py    in the node: starts the workers, and restarts them
    port.py         in the node: the socket that workers connect to
    batches.py      in the node: the link, which executes a worker's requests
    lent.py         in the node: connections that workers have lent
    watchers.py     in the node: produces events for the workers' watches
    links.py        in the node: all links, and the metrics of all workers

`server/worker_main.py` builds a worker from the node's configuration.

**Invariants.**

- The node trusts a worker because the kernel confirms that it is the node's own child.
- A worker knows all tokens. If they have changed since it admitted a request, the node authorizes it again.
  Requests that must be denied, rate-limited or audited with their keys are lent.
- A worker that dies takes only its connections with it. Their clients don't know whether their writes
  happened. If the node dies, its workers reset all connections and exit.
"""
