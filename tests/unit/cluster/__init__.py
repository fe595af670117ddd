"""Unit tests of `cluster/`: the command line and the monitoring rules."""
