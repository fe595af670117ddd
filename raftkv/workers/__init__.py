"""Fronts: processes that serve a node's clients, so that the node has time for consensus (`--workers`).

**The problem.** One thread runs a node. A write takes 50 µs of it, of which only 15 are for the log, the disk
and the data. The rest is HTTP. And all that clients do, such as TLS handshakes, delays the heartbeats.

**The design.** Fronts share the API's port and speak TLS and HTTP. Data and decisions stay with the node.

- A **plain** request for one key is parsed and permitted by the front, with the node's own code. All that
  begin in one turn of its loop go to the node as one message, which has commands and keys and no HTTP.
- For any other request, the front **lends** the client's connection to the node, whose own HTTP server
  answers. The front only copies bytes, until everything is answered. So a new route needs nothing here.
- A **watch** begins as such a request. Then the front takes the connection back, and holds the watch. It asks
  the node what comes next, once for all watches at the same place, and sends the answer to each client. With
  HTTP/2, and so with etcd's API, watches stay with the node.

**Where to start.**

    frames.py       what goes over the Unix sockets between the two
    server.py       in a front: the HTTP server, and what differs from the node's
    node.py         in a front: the link, and the service that stands for the node's
    lending.py      in a front: connections that the node has
    watches.py      in a front: the watches that it holds
    processes.py    in the node: starts the fronts, and starts them again
    port.py         in the node: the socket where they come in
    batches.py      in the node: the link. Carries out what a front asks
    lent.py         in the node: connections that fronts have lent
    following.py    in the node: what the watches of fronts get next
    links.py        in the node: all links, and the metrics of all fronts

`server/worker_main.py` makes a front from the node's configuration.

**What holds.**

- A front is believed, because the kernel says that it is the node's own child.
- A front knows all tokens. If they have changed since it let a request in, the node decides again. Requests
  that must be refused, counted against a rate limit or recorded with their keys are lent.
- A front that dies takes only its connections with it. Their clients don't know whether their writes
  happened. If the node dies, its fronts reset all connections and end.
"""
