"""Unit tests of `raftkv/access/`."""
