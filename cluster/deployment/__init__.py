"""A cluster on several machines, as `raftkv init` creates and maintains it.

The administrator's directory says what each host should have. `raftkv init` changes the directory and the
cluster's membership, and a folder's `install.sh` makes its host match. No step records its progress: each
looks at the directory and the cluster, and does what is left. So an interrupted step can simply be repeated.

plan.py         the hosts and options
directory.py    the administrator's directory: the CA, the secrets, and a folder for each host
host_files.py   a host's raftkv.toml, which the administrator may edit, its systemd unit and its scripts
hosts.py        adding, removing and replacing a host
rotation.py     replacing the cluster's secret
install.sh      runs on the administrator's machine, and copies a folder to its host
on-host.sh      runs on the host: checks the folder, installs it, and restarts the node if that is safe
service.sh      its part for systemd: derives a drop-in from the settings, and runs checks in the sandbox
raftkv.service  the unit that a new folder gets

The scripts are shell, because they must work on a host that has an older raftkv, or none yet.
"""
