"""Unit tests of `raftkv/journal/`."""
