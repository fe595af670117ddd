"""Workers: processes that serve a node's clients, so that the node has time for consensus (`--workers`).

**The problem.** One thread runs a node. A write takes 50 µs of it, of which only 15 are for the log, the disk
and the data. The rest is HTTP. And all that clients do, such as TLS handshakes, delays the heartbeats.

**The design.** Workers share the API's port and speak TLS and HTTP. Data and decisions stay with the node.

- A small request for one key, or a small transaction, is decoded and authorized by the worker, with the
  node's own pipeline. All that begin in one turn of its loop go to the node as one message, which has
  commands and keys and no HTTP.
- For any other request, the worker **lends** the client's connection to the node, whose own HTTP server
  answers. The worker only copies bytes, until everything is answered. So a new route needs nothing here.
- A **watch** begins as such a request. Then the worker takes the connection back, and holds the watch. It
  asks the node what comes next, once for all watches at the same place, and sends the answer to each client.
  With HTTP/2, and so with etcd's API, watches stay with the node.

**Where to start.**

    frames.py       what goes over the Unix sockets between the two
    server.py       in a worker: the HTTP server, and what differs from the node's
    node.py         in a worker: the link, and the service that stands for the node's
    lending.py      in a worker: connections that the node has
    watches.py      in a worker: the watches that it holds
    processes.py    in the node: starts the workers, and starts them again
    port.py         in the node: the socket where they come in
    batches.py      in the node: the link. Carries out what a worker asks
    lent.py         in the node: connections that workers have lent
    following.py    in the node: what the watches of workers get next
    links.py        in the node: all links, and the metrics of all workers

`server/worker_main.py` makes a worker from the node's configuration.

**What holds.**

- A worker is believed, because the kernel says that it is the node's own child.
- A worker knows all tokens. If they have changed since it let a request in, the node decides again. Requests
  that must be refused, counted against a rate limit or recorded with their keys are lent.
- A worker that dies takes only its connections with it. Their clients don't know whether their writes
  happened. If the node dies, its workers reset all connections and end.
"""
