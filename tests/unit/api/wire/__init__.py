"""Unit tests of `raftkv/api/wire/`."""
