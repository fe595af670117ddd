"""Unit tests of `raftkv/server/`."""
