"""Finds out how a cluster is doing. The commands only print what these modules return.

A survey does the requests, and pure functions judge its result, so that tests need no running nodes.

    survey.py           queries every node
    old_members.py      asks a cluster whether it is really lost, before `cluster recover` replaces it
    readings.py         rates and quantiles from a node's metrics
    health.py           the nodes' verdict on the cluster, with what only a survey knows
    activity.py         the samples of `raftkv top`
    clients.py          what each client uses on all nodes
    check.py            the result of a check of `raftkv doctor`
    cluster_checks.py   its checks of a running cluster
    machine_checks.py   its checks of this machine
    store_checks.py     its checks of a backup store
    bundle.py           `raftkv debug bundle`
"""
