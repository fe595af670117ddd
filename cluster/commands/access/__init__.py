"""The commands for credentials: `raftkv token`, `role`, `certs` and `context`, each in its own module."""
