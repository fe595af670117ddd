"""Runs `raftkv` without a history, to measure the history's cost.

python -m loadtest.bench.unrecorded serve …        like python -m raftkv
"""

from __future__ import annotations

from raftkv.raft.first_commands import FirstCommands

# A leader's first command is what starts the history.
FirstCommands.entries = lambda *_: iter(())  # type: ignore[method-assign]

if __name__ == "__main__":
    from cluster.cli import main

    main()
