"""Values in the store: with `--values-in-store`, the store of the backups also holds values, and memory is
their cache.

**One rule.** Whether a value is in the store is replicated state. Whether it is cached is each node's own
business. The state machine never reads the store, so a slow store cannot stall the log. A record holds either
its value or a reference to it, and the node that responds to a client resolves the reference.

    objects.py    the format of an object, and blocking reads and writes that verify it
    store.py      runs those calls in bounded thread pools, for the event loop
    cache.py      this node's cache of cold values
    resolver.py   replaces references with values in records, changes and results, for every read path
    status.py     the status document and the metrics
"""
