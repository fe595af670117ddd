"""One reference model and one checker for every protocol, in the simulation and on real processes.

    store.py      the reference model: what each operation does to a dict. Start here.
    history.py    what a run records: requests, responses, watch streams and the log of changes
    checker.py    checks a history against the model
    client.py     sends operations to any node, retries them and records the outcome
    rest.py       the operations in raftkv's own API
    etcd.py       the operations in etcd's API, over gRPC and the JSON gateway
    grpc.py       a small gRPC channel on asyncio streams
    workload.py   the random clients, and the liveness and conservation checks that end a run
    library.py    clients that use raftkv's Python client
    patient.py    clients that retry until they have a response, for restarts and upgrades
    orders.py     the manual's order example and its oracle, for the queue nemesis

`tests/sim/program` runs the workload in virtual time, and `tests/campaigns/nemesis.py` runs it on real nodes.
Both reach the nodes only through their wire protocols.
"""
