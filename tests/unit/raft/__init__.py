"""Unit tests of `raftkv/raft/`."""
