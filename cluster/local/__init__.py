"""A local cluster of real `raftkv serve` processes.

layout.py           the nodes' names, addresses and files
nodes.py            starts, stops and queries the nodes, and creates their credentials
supervisor.py       restarts the nodes of `raftkv up`, and tells its user what they do
background.py       moves `raftkv up --detach` into the background
processes.py        finds and stops the processes of a data directory, for `raftkv down`
notices.py          repeats the nodes' warnings about backups on the terminal
ports.py            finds free ports, and the owners of ports in use
data_directory.py   saves the cluster's settings between runs of `raftkv up`
backup_settings.py  does the same for its backup store
"""

from cluster.local.nodes import LocalCluster, NodeFailed, get
from cluster.local.ports import PORTS_PER_NODE, find_base_port, port_is_free, port_owner, ports_of

__all__ = [
    "PORTS_PER_NODE",
    "LocalCluster",
    "NodeFailed",
    "find_base_port",
    "get",
    "port_is_free",
    "port_owner",
    "ports_of",
]
