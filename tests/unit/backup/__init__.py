"""Unit tests of `raftkv/backup/`."""
