"""Unit tests of `raftkv/node/peers/`."""
