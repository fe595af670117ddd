"""The commands with which scripts coordinate.

lock.py           `raftkv lock` and `raftkv elect`
locks.py          `raftkv locks`
lease.py          `raftkv lease`
queue.py          `raftkv queue`
worker.py         the handler and the retry rule of `queue work`
drain.py          lets it finish its job after SIGTERM
user_command.py   the options and signal handling of the commands that run a COMMAND
supervisor.py     runs that COMMAND while a lock or a job is held
process_tree.py   finds the processes that it has started
watchdog.py       stops them if raftkv is killed
"""
