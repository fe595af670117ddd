"""Hosts replicas of generated programs, with the client of whichever build runs it.

    python -m tests.releases.object_host URL DIRECTORY

Each line of input is a JSON array: a method of `Host` and its arguments. Each line of output is the result.
Every replica gets its own copy of the program's module, so they share as little as processes do.
The copies have different paths and line numbers, as while a new version of an application is rolled out.
"""

from __future__ import annotations

import json
import sys
from contextlib import ExitStack
from pathlib import Path
from tempfile import mkdtemp
from types import ModuleType

from raftkv.client import SyncClient
from raftkv.objects import Replica, replica

SEGMENT_ENTRIES = 16  # so that a short program passes several checkpoints


class Host:
    def __init__(self, client: SyncClient, directory: str) -> None:
        self._directory = directory
        self._client = client
        self._banks, self._replicas, self._stacks = {}, {}, {}

    def start(self, name: str, prefix: str, source: str) -> None:
        module = sys.modules[f"program_{name}"] = ModuleType(f"program_{name}")
        file = Path(mkdtemp(dir=self._directory), "program.py")
        file.write_text("\n" * ord(name) + source.replace("THIS_MODULE", module.__name__))
        exec(compile(file.read_text(), file, "exec"), vars(module))
        self._banks[name], self._stacks[name] = module.Bank(name), ExitStack()
        options = getattr(module, "REPLICA_OPTIONS", {})
        self._replicas[name] = Replica(self._client, prefix, {"bank": self._banks[name]}, **options)
        self._stacks[name].enter_context(self._replicas[name])

    def call(self, name: str, method: str, *arguments: object) -> object:
        return getattr(self._banks[name], method)(*arguments, sync=True)

    def settle(self, name: str) -> None:
        """Returns when this replica has seen all calls so far, and its hooks' calls are applied."""
        self._replicas[name].refresh().result()
        self.call(name, "nothing")

    def show(self, name: str) -> object:
        self._replicas[name].refresh().result()
        return self._banks[name].show()

    def stop(self, name: str) -> None:
        self._stacks.pop(name).close()


if __name__ == "__main__":
    replica.SEGMENT_ENTRIES_MAX, replica.DISPUTE_S = SEGMENT_ENTRIES, 0
    with SyncClient(sys.argv[1], timeout_s=100) as client:
        host = Host(client, sys.argv[2])
        for line in sys.stdin:
            command, *arguments = json.loads(line)
            try:
                result = getattr(host, command)(*arguments)
            except Exception as error:  # noqa: BLE001 (the test compares it)
                print(f"{command}: {error!r}", file=sys.stderr)
                result = {"raised": type(error).__name__}
            print(json.dumps(result, default=repr), flush=True)
