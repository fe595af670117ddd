"""TLS: contexts from certificate files (`contexts.py`), reloaded when the files change (`credentials.py`),
and the port that does the handshakes (`port.py`).
"""
