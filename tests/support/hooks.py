"""Lets a test observe an engine that its bench has already built."""

from __future__ import annotations

from typing import Any

from raftkv.raft.engine import Engine


def set_hooks(engine: Engine, **hooks: Any) -> None:
    """Replaces hooks, for the engine and all its parts."""
    for name, hook in hooks.items():
        setattr(engine._hooks, name, hook)
