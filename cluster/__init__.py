"""Operator tools: the command line, and everything that manages more than one process.

cli.py                      the entry point of the `raftkv` command
commands/                   the commands, in a folder for each task
formats/                    the file formats of `raftkv kv import` and `raftkv kv export`
local/                      a cluster on this machine
backups/                    restores and restore drills
kubernetes/                 recovery of a cluster that the Helm chart has deployed
migration/                  migration from a running etcd
diagnosis/                  node surveys and checks; `health.py` decides whether a cluster is healthy
monitoring/                 alert rules and a Grafana dashboard
images/                     Ceph and Prometheus images for the compose file; `Dockerfile` builds raftkv's
deployment/                 the files that `raftkv init` generates for several machines
certificate_authority.py    a CA for `raftkv init` and for development
private_files.py            writes secrets to private, durable files
"""
