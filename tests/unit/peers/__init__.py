"""Unit tests of `raftkv/peers/`."""
