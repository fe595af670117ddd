"""Unit tests of `raftkv/system/`."""
