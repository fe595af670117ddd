"""Lets a test observe an engine that its bench has already built."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raftkv.raft.engine import Engine


def set_hooks(engine: Engine, **hooks: Any) -> None:
    """Replaces `on_applied`, `on_role` or `on_membership`. The engine's parts keep their other hooks."""
    engine._hooks = replace(engine._hooks, **hooks)
