"""Unit tests of `raftkv/client/`."""
