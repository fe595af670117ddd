"""What a node keeps on its own disk.

journal/        the log, with the member's term and vote
snapshot/       all data at one moment, so that the log before it can be deleted
encryption.py   the encryption of both, which backups use too
"""
