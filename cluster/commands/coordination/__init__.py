"""The commands with which scripts coordinate.

lock.py           `raftkv lock` and `raftkv elect`
lease.py          `raftkv lease`
queue.py          `raftkv queue`
user_command.py   runs the user's COMMAND while a lock or a job is held
"""
