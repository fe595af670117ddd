"""Repeats the nodes' warnings about backups on the terminal, because nobody reads a local cluster's logs."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from cluster.commands.wording import warn

_LOG = "node.log"


class BackupNotices:
    """Covers what the nodes in `data_dir` log from now on."""

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir
        self._offsets = {path: path.stat().st_size for path in data_dir.glob(f"*/{_LOG}")}

    def show(self, event: str) -> None:
        """Prints the explanation in the first line with this event, if there is one."""
        if explanation := self.find(event):
            warn(explanation)

    def find(self, event: str, node: str = "*") -> str:
        for path in self._data_dir.glob(f"{node}/{_LOG}"):
            with suppress(OSError), path.open("rb") as log:
                log.seek(self._offsets.get(path, 0))
                for line in log:
                    if rest := line.decode(errors="replace").partition(event)[2].strip():
                        return rest.partition(": ")[2] or rest
        return ""
