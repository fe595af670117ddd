"""Checks of the repository as a whole: its layers, documentation, scripts and lock files."""
