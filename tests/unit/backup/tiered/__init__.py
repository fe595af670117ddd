"""Unit tests of `raftkv/backup/tiered/`."""
