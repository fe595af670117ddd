"""Benchmarks of raftkv and comparable systems. The entry points are `scripts/bench.py` and `loadtest/run`.

requests.py          the requests in each system's HTTP dialect (pure)
results.py           samples, medians, ratios, targets and tables (pure)
processes.py         starts and stops child processes, and reads their CPU time
systems.py           starts, loads and verifies each system
load.py              the load generators: wrk, and Go clients that are built on first use
campaign.py          runs rounds of systems and cases
ceiling.py           constant responses: the upper bound for one Python process
builds.py            the compiled build, the interpreted one, and the latest release
regression.py        the CPU time of small requests, against the latest release
matrix.py            the compiled build against the interpreted one and etcd, on both APIs
jobs.py              heavy jobs on a large store, and how long other clients wait, against etcd
pages.py             copies the results of those two into the manual, with chart.py
flat_cost.py         cost and memory as the data grows
values_in_store.py   values in a real Ceph
loadtest.py          runs the k6 scripts against a local cluster

clients.py, flood.py and publishing.py are standalone: run them with `python -m`.
"""
