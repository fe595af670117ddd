"""Runs `raftkv` without a history, to measure the history's cost.

python -m loadtest.bench.unrecorded serve …        like python -m raftkv
"""

from __future__ import annotations

from raftkv.node import raft_node
from raftkv.raft.protocol import PROTOCOL
from raftkv.raft.requests.first_commands import FirstCommands

# A leader's first command is what starts the history.
FirstCommands.entries = lambda *_: iter(())  # type: ignore[method-assign]
# A node would wait for that command before it reports that it is ready.
vars(raft_node).update(WITH_HISTORY=PROTOCOL + 1)

if __name__ == "__main__":
    from cluster.cli import main

    main()
