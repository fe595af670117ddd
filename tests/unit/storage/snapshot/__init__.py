"""Unit tests of `raftkv/storage/snapshot/`."""
