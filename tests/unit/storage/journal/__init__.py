"""Unit tests of `raftkv/storage/journal/`."""
