"""Unit tests of `raftkv/config/`."""
