"""Unit tests of `raftkv/kv/`."""
