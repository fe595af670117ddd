"""Disk space: how much is left, and what a node does when it runs short. `stages.py` has the rules."""
