"""The history of changes: its window, and reads of the past."""
