"""Unit tests of `raftkv/client/transport/`."""
