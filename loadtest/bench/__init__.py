"""Benchmarks of raftkv and its peers. The entry points are `scripts/bench.py` and `loadtest/run`.

A machine's speed changes from one second to the next. So all systems stay up and take short *turns*. A
*round* has one turn of each, and a ratio is the median of the rounds' ratios.

cases.py        what is measured, and which sides are compared (pure)
estimates.py    medians and their intervals (pure)
results.py      the turns of a run, and their file
verdicts.py     whether a run may be published, agrees with another, and meets the targets (pure)
pages.py        writes a run's figures into README and the manual
programs.py     builds or installs the peers, the load generator and the compiled build
processes.py    starts and stops child processes, and reads their CPU time
clusters.py     three nodes of each system
load.py         drives the load generator in go/load
python_load.py  the load generator for Python clients
queues.py       the load on work queues, and a check of their cost with idle workers or delayed jobs
aiohttp_server.py  a minimal `aiohttp.web` server, to compare with raftkv's own
delay.py        a proxy that delays the messages between nodes
costs.py        runs a command or a function, and measures what it costs the client and the nodes
parts.py        takes the turns of each part of a run
loadtest.py     runs the k6 scripts against a local cluster

These checks publish nothing, and fail beyond a limit:

regression.py        the CPU time of small requests, against the latest release
features.py          imports, lists, batches and other features, each beside etcd or a baseline
growth.py            the cost of bulk operations with ten times the keys
flat_cost.py         the cost of writes and restarts as the data grows, and the limit on memory
values_in_store.py   more values than fit into memory, in a real Ceph
clients.py           thousands of watches and new connections at the leader
registrations.py     the recovery of 1,000 registered instances from an outage
"""
