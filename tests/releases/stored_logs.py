"""The command logs that a release's tests generated, frozen with the results that the release computed.

`tests/unit/kv/logs.py` yields different logs whenever a command is added, which is exactly when the state
machine changes. A frozen log stays the same, so a different result always means that members would diverge.
"""

from __future__ import annotations

import lzma
import sys
from pathlib import Path
from typing import Any

import msgspec

from raftkv.kv.command import encode
from raftkv.model import Applied
from tests.unit.kv.logs import TOPICS, log_of

FILE_NAME = "logs.msgpack.xz"


class FrozenLog(msgspec.Struct):
    commands: list[tuple[int, int, bytes]]  # the index, the log time in ms, and the encoded command
    outcomes: list[Any]
    state_hash: bytes


def describe(outcome: Applied) -> Any:
    """Converts an outcome to plain data, which does not depend on a release's classes."""
    parts = (type(outcome.result).__name__, outcome.result, outcome.replayed)
    return msgspec.msgpack.decode(msgspec.msgpack.encode(parts, enc_hook=list))


def read_logs(file: Path) -> dict[str, FrozenLog]:
    return msgspec.msgpack.decode(lzma.decompress(file.read_bytes()), type=dict[str, FrozenLog])


def _freeze(topic: str) -> FrozenLog:
    log, state_hash = log_of(topic)
    commands = [(index, time_ms, encode(command)) for index, time_ms, command, _ in log]
    return FrozenLog(commands, [describe(outcome) for *_, outcome in log], state_hash)


if __name__ == "__main__":  # `record.py` runs this file with the release's packages and tests.
    logs = {topic: _freeze(topic) for topic in TOPICS}
    Path(sys.argv[1], FILE_NAME).write_bytes(lzma.compress(msgspec.msgpack.encode(logs)))
