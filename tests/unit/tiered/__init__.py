"""Unit tests of `raftkv/tiered/`."""
