"""Steps that the tests of `kv revert` share."""

from __future__ import annotations

import os
import subprocess
from urllib.request import Request, urlopen


def compact(client) -> None:
    urlopen(Request(f"{client.node}/v1/history?before={client.revision()}", method="DELETE")).close()


def suggestion(stderr: str) -> list[str]:
    """Returns the arguments that a shell makes of the command in the last line."""
    script = "raftkv() { printf '%s\\0' \"$@\"; }; " + stderr.splitlines()[-1]
    return os.fsdecode(subprocess.check_output(["bash", "-c", script])).split("\0")[:-1]


def state(client) -> dict[str, tuple]:
    return {item.key: (item.sha256 or item.value, item.content_type, item.lease) for item in client.list()}
