"""Unit tests of `raftkv/api/pipeline/`."""
