"""The commands for credentials and rights: `raftkv token`, `role`, `quota`, `certs` and `context`."""
