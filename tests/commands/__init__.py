"""The `raftkv` commands against a real node in the same process."""
