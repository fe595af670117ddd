"""Unit tests of `raftkv/api/`."""
