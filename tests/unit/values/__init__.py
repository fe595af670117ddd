"""Unit tests of `raftkv/values/`."""
