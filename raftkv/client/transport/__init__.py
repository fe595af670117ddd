"""Takes a request to a node that responds, whatever the request is for.

Nodes fail, pause and are slow, and a client can't tell which. So a request consists of *attempts*, each at
one node. An attempt reports whether the node may have received it, which decides whether another may follow.

    requests.py       sends each kind of request until its deadline
    slots.py          queues the calls that exceed the client's concurrency limits
    idempotency.py    gives writes their idempotency keys
    nodes.py          chooses the node at which a call begins                  PURE
    pipelining.py     makes the first attempt, which concurrent calls share
    failover.py       the loop over the attempts: which node is next, and how long it gets
    attempt.py        an attempt that is in progress
    connections.py    makes one HTTP request
    sessions.py       sets up aiohttp, so that it never resends a request by itself
    uploads.py        streams a large value to a node
    downloads.py      reads a large value like a file, and resumes on another node
    limits.py         fits pages and waits to a node's limits                  PURE
    cache.py          caches values and tracks their age                       PURE
"""
