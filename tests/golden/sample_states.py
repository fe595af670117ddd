"""The states that the golden snapshots hold."""

from __future__ import annotations

from raftkv.kv.machine import Machine
from raftkv.kv.operations import (
    Append,
    Command,
    Compare,
    Condition,
    CreateToken,
    Delete,
    DeletePrefix,
    Get,
    Idempotency,
    Increment,
    Put,
    RevokeToken,
    Transaction,
)
from raftkv.kv.tokens import Grant, Token

LOG_TIME_MS = 1_234_567_890_123
COMMANDS: list[Command] = [
    Put(b"a", b"1"),
    Put(b"b", b"two", "text/plain", Condition(revision=0), True, Idempotency(b"client/1", b"f" * 16)),
    Append(b"b", b"+", 1 << 20, "text/html", Condition(exists=True), Idempotency(b"client/2", b"g" * 16)),
    Increment(b"a", -5, idempotency=Idempotency(b"0f8fad5b", b"h" * 16)),
    Put("ключ".encode(), bytes(range(256)), "image/png"),
    Delete(b"nothing", return_previous=True),
    Transaction(
        (Compare(b"a", "value", "==", b"-4"), Compare(b"b", "exists", "!=", False)),
        (Put(b"t/1", b"x"), Get(b"b"), Increment(b"t/2", 1 << 62), Delete(b"a", None, True)),
        (Append(b"t/3", b"", 9),),
        Idempotency(b"client/3", b"i" * 16),
    ),
    DeletePrefix(b"t/", 1, Idempotency(b"other/7", b"")),
]
ADMIN = Token(
    "0123456789abcdef",
    "first",
    (Grant("admin", b""),),
    b"s" * 16,
    b"h" * 32,
    (1 << 14, 8, 1),
    1_767_225_600_000,
)
TOKEN_COMMANDS: list[Command] = [
    CreateToken(ADMIN, only_first=True),
    CreateToken(
        Token(
            "fedcba9876543210",
            "ключи",
            (Grant("read", "ключ/".encode()), Grant("write", b"b/")),
            b"t" * 16,
            b"i" * 32,
            (1 << 15, 8, 2),
            1_767_225_600_001,
            1_798_761_600_000,
            250,
            ADMIN.id,
        )
    ),
    RevokeToken(ADMIN.id, Idempotency(b"client/9", b"j" * 16)),
    RevokeToken("nothing"),
]


def sample_machine(commands: list[Command] = COMMANDS) -> Machine:
    machine = Machine()
    for index, command in enumerate(commands, 1):
        machine.apply(index, LOG_TIME_MS, command)
    return machine


def machine_with_tokens() -> Machine:
    return sample_machine([*COMMANDS, *TOKEN_COMMANDS])
