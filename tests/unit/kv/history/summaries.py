"""A state machine that summarizes compacted keys."""

from __future__ import annotations

from raftkv.kv.machine import Machine
from raftkv.kv.operations import Adopt, BeginTerm


def run(machine: Machine, *commands) -> int:
    index = machine.applied_index + 1
    for command in commands:
        machine.apply(index, 0, command)
    machine.seal()
    return machine.revision


def begin(machine: Machine, cluster: str = "c", *, isolates: bool = True) -> Machine:
    run(machine, BeginTerm(20, 1 << 20, 1 << 40, 0, isolates_in=cluster if isolates else ""))
    run(machine, Adopt(cluster, 1_000))
    return machine
