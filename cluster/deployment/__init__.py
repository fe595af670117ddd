"""The files that `raftkv init` generates for a cluster on several machines.

directory.py    the administrator's directory: the CA, the secrets, and a folder for each host
templates.py    the configuration file, the systemd unit and the install script
"""
