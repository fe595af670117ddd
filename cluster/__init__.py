"""The operator's side of raftkv: everything that knows more than one process.

cli.py                      the `raftkv` command: which names there are
commands/                   one file for each command or group of them
formats/                    the file formats of `raftkv kv import` and `raftkv kv export`
local/                      a whole cluster on this machine
backups/                    a new cluster from a backup store, also for practice
diagnosis/                  what nodes say, and what it means: `health.py` has the verdict
monitoring/                 alert rules, and a dashboard for Grafana
images/                     images of Ceph and Prometheus for the compose file; `Dockerfile` builds raftkv's
deployment/                 the files that `raftkv init` generates for several machines
certificate_authority.py    a CA for `raftkv init` and for development
"""
