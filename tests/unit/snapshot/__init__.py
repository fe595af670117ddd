"""Unit tests of `raftkv/snapshot/`."""
