"""Tests of `cluster/backups/`."""
