"""One fixed workload, which runs on two builds so that everything they respond and count can be compared.

The surface says which fields, options and metrics exist. This shows what they mean.

    rest.py        requests to raftkv's own API
    etcd.py        calls of etcd's API, over gRPC and through the JSON gateway
    metrics.py     what the nodes have counted during those two
    sweeps.py      every route with too few rights, wrong parameters, and no leader
    situations.py  snapshots and members, a cluster without a quorum, a node at its limits
    commands.py    the command line, as a script sees it
    library.py     the Python client
    observing.py   turns a result into a document that is the same in every run

Each part is a table of steps, which run one after the other. Nothing is recorded, so a new step needs only
a line. It can use only what the latest release has.
"""
