"""`raftkv` that keeps no history, as it was before there was one: to be measured beside one that does.

python -m loadtest.bench.unrecorded serve …        as python -m raftkv
"""

from __future__ import annotations

from raftkv.raft.first_commands import FirstCommands

# A leader's first command is what starts the history.
FirstCommands.entries = lambda *_: iter(())  # type: ignore[method-assign]

if __name__ == "__main__":
    from cluster.cli import main

    main()
