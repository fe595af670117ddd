"""Runs the test suites of other projects that use etcd against raftkv.

etcd/           etcd's own tests, which run against etcd first
jetcd/          our own checks with etcd's Java client, which publishes no tests
kubernetes.py   the storage tests of Kubernetes' API server
npm.py          the suite of the npm package etcd3
python.py       the suite of python-etcd3

Each is downloaded from its package registry. `install` prepares it in a directory, and `run` returns its exit
code.
"""
