"""The commands, against a scripted node or a directory store."""
