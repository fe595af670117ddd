"""Unit tests of `raftkv/service/`."""
