"""A full member of a raftkv cluster inside a Python program.

    with Node(data_dir="data") as node:
        node.client.put("hello", "world")

**The problem.** `raftkv serve` owns its process: it handles signals, tunes the interpreter, and exits when it
can't trust its data. A library may do none of that. Both run the same `raftkv.server.node.NodeServer`, which
leaves such decisions to its caller.

    node.py            `Node`: runs the server on a thread, and turns its end into a result or an exception
    loop.py            an event loop that works at exit, and that a forked child survives
    forks.py           makes a forked child release the node's files and sockets
    settings.py        from keyword arguments to a `Config`, with defaults for a cluster of one
"""

from raftkv.embedded.node import Node
from raftkv.errors import ConfigError, Fatal

__all__ = ["ConfigError", "Fatal", "Node"]
