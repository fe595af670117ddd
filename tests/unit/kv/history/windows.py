"""Applies commands to a state machine with a history, and reloads it."""

from __future__ import annotations

from raftkv.kv.machine import Machine
from raftkv.kv.operations import (
    Command,
)


def run(machine: Machine, *commands: Command, at_ms: int = 0) -> list[object]:
    """Applies each command in its own entry."""
    return [machine.apply(machine.applied_index + 1, at_ms, command).result for command in commands]
