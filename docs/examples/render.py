"""Keeps config.json up to date, and runs a command after each change. Usage: python render.py COMMAND"""

import json
import logging
import os
import stat
import subprocess
import sys
from pathlib import Path

from raftkv.client import SyncClient

target, new = Path("config.json"), Path("config.new")

with SyncClient() as client, client.mirror("shop/config/", wait=False) as config:
    for snapshot in config.updates():
        try:
            new.unlink(missing_ok=True)
            new.touch(0o600)  # The values may be secrets.
            new.write_text(json.dumps({key: snapshot.text(key) for key in snapshot}))
            if target.exists():
                old = target.stat()
                if not old.st_mode & stat.S_IROTH:  # Keep each ID that a reader needs. Root needs none.
                    os.chown(new, old.st_uid or -1, old.st_gid if old.st_mode & stat.S_IRGRP else -1)
                new.chmod(old.st_mode)
            new.replace(target)
            subprocess.run(sys.argv[1:], check=True)
        except (ValueError, subprocess.CalledProcessError) as error:
            logging.error("revision %d was not applied: %s", snapshot.revision, error)
