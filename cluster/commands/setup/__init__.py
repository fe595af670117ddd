"""The commands that start a cluster, or prepare for it.

serve.py         runs one node
up.py            runs a cluster on this machine, with `cluster/local/`
down.py          stops that cluster
init.py          sets up several machines, with `cluster/deployment/`
etcd_config.py   translates etcd's settings, with `cluster/migration/`
completion.py    completes commands in the shell
"""
