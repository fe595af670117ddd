"""Unit tests of `raftkv/net/`."""
