"""What the state of a replicated object is, and how it is saved, loaded and compared. No I/O.

The objects are the application's, so nothing declares their state. This package finds it among their
attributes, and checks that it survives being saved, because a checkpoint permanently replaces the log of
calls before it.

    attributes.py           reads and replaces the state of one object
    candidates.py           decides whether an attribute that PySyncObj would not save is state after all
    checkpoints.py          saves and loads all objects, and compares them with another process's
    checkpoint_format.py    the bytes of a checkpoint
    codec.py                arguments and state as JSON, restricted to plain data and registered types
    fingerprints.py         a hash of a value that is the same in every process
"""
