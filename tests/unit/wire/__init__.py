"""Unit tests of `raftkv/wire/`."""
