"""Addresses, name resolution and TLS, for the API port, the Raft port and the client.

**The problem.** Name servers hang, certificates are replaced and untrusted hosts connect. None of that may
block the event loop or flood the log.

    addresses.py      parses and formats host names and ports
    resolver.py       resolves names off the event loop
    servers.py        explains bind errors, and closes a listening socket
    tls/              TLS contexts, certificate reloading and handshakes
    throttled_log.py  limits log lines that a remote peer can cause

State belongs to the event loop. Only name lookups and the watching of certificate files run on threads.
"""
