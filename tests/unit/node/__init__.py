"""Unit tests of `raftkv/node/`."""
