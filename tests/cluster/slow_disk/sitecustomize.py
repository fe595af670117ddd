"""Makes every sync take a second while the file that SLOW_DISK_MARKER names exists, and hang while one
with the suffix `.hangs.PID` does. Every interpreter with this directory in PYTHONPATH runs it at startup."""

import os
import time

from raftkv.storage.journal.kernel_sync import KernelSync


def fdatasync(descriptor, real=os.fdatasync):
    if os.path.exists(os.environ["SLOW_DISK_MARKER"]):
        time.sleep(1)
    while os.path.exists(f"{os.environ['SLOW_DISK_MARKER']}.hangs.{os.getpid()}"):
        time.sleep(0.05)
    real(descriptor)


os.fdatasync = fdatasync
KernelSync.open = lambda loop: None  # It would bypass `os.fdatasync`.
