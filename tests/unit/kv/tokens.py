"""Creates tokens in a state machine."""

from __future__ import annotations

from raftkv.kv.machine import Machine
from raftkv.kv.operations import Command
from raftkv.kv.tokens import Grant, Token
from raftkv.model import Result


def make_token(name: str, role: str = "admin", prefix: bytes = b"", expires_ms: int = 0) -> Token:
    return Token(name, f"for {name}", (Grant(role, prefix),), b"salt", b"hash", (2, 1, 1), 1, expires_ms)


def run(machine: Machine, command: Command) -> Result:
    return machine.apply(machine.applied_index + 1, 0, command).result
