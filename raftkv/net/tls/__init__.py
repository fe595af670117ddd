"""TLS for both ports and the client. Every connection uses TLS 1.2 or newer.

**Where to start.**

    contexts.py     builds contexts from PEM files
    files.py        loads and checks the files of a node's port
    credentials.py  reloads them when they change
    members.py      decides which certificate is a member's
    port.py         accepts connections, and does their handshakes
    slices.py       keeps the buffers of a client's connection small
    transports.py   inspects an established connection
"""
