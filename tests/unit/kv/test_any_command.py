"""Any command in a log can be applied: an exception would stop every node, again on each restart.

Requests are validated before they reach the log, but a check may be missing, and an older release may have
had fewer. These commands therefore take any value that their types allow.
"""

from __future__ import annotations

import random
import string
from functools import cache
from typing import Any, get_args

import msgspec
import pytest
from msgspec import inspect

from raftkv.kv.command import decode_entry, encode, encode_entry
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Adopt, BeginTerm, Command, KeepHistory, Put
from raftkv.kv.operations.values import TrimHistory
from tests.support.seeds import seeds
from tests.unit.kv.stored_log import Log

INTEGERS = (-(1 << 63), -1, 0, 1, 2, 7, 1000, 1 << 31, 1 << 32, (1 << 63) - 1, 1 << 63, (1 << 64) - 1)
KEYS = (b"", b"a", b"a\0", b"a/1", b"b", b"\xff", b"\xff\xff", b"k" * 300)
VALUES = (b"", b"1", b"-5", b"9223372036854775807", b"x", b"\0" * 40)
COMMANDS = 300  # per seed
LEADER_COMMANDS = (Adopt, BeginTerm, KeepHistory)
CLIENT_COMMANDS = [kind for kind in get_args(Command) if kind not in LEADER_COMMANDS]


@cache
def fields_of(kind: type) -> dict[str, inspect.Type]:
    return {field.encode_name: inspect.type_info(field.type) for field in msgspec.structs.fields(kind)}


class ValueGenerator:
    """Generates values of a type."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        self._depth = 0

    def command(self, kind: type | None = None) -> Command:
        generated: Command = self._struct(kind or self._rng.choice(CLIENT_COMMANDS))
        return generated

    def _struct(self, kind: type) -> Any:
        return kind(**{name: self._value(field) for name, field in fields_of(kind).items()})

    def _value(self, kind: inspect.Type) -> Any:
        rng = self._rng
        match kind:
            case inspect.BoolType():
                return rng.random() < 0.5
            case inspect.IntType():
                return rng.choice(INTEGERS)
            case inspect.FloatType():
                return rng.choice((0.0, -1.5, 1e300))
            case inspect.BytesType():
                return rng.choice(KEYS + VALUES)
            case inspect.StrType():
                return rng.choice(("", "a", "text/plain", "é", "".join(rng.choices(string.printable, k=9))))
            case inspect.NoneType():
                return None
            case inspect.LiteralType(values=values):
                return rng.choice(values)
            case inspect.UnionType(types=types):
                types = [option for option in types if getattr(option, "cls", None) not in LEADER_COMMANDS]
                return self._value(rng.choice(types))
            case inspect.VarTupleType(item_type=item):
                self._depth += 1
                generated = tuple(self._value(item) for _ in range(rng.randrange(max(1, 5 - self._depth))))
                self._depth -= 1
                return generated
            case inspect.TupleType(item_types=items):
                return tuple(map(self._value, items))
            case inspect.StructType(cls=cls):
                return self._struct(cls)
        raise AssertionError(f"{kind}: add a generator for this type")


@pytest.mark.parametrize("seed", seeds(4))
@pytest.mark.parametrize("begin", [KeepHistory, BeginTerm])
def test_a_command_with_any_values_can_be_applied(seed: int, begin: Any) -> None:
    generator, machine = ValueGenerator(seed), Machine()
    machine.apply(1, 0, begin(100, 10_000, 1_000, 0))
    time_ms = 0
    for index in range(2, COMMANDS):
        entry = encode_entry(time_ms, [encode(generator.command())])
        try:
            time_ms, (command,) = decode_entry(entry)
        except ValueError:
            continue  # undecodable, so no log contains it
        machine.apply(index, time_ms, command)
        machine.history  # noqa: B018  # ends the entry
        time_ms += 10


@pytest.mark.parametrize("kind", CLIENT_COMMANDS)
def test_a_command_names_the_stored_values_that_it_reads(kind: type) -> None:
    """A value that `needs` omits is not at hand when the command is applied."""
    generator, node, keys = ValueGenerator(seeds(1)[0]), Log(), sorted({*KEYS, *VALUES})
    for key in keys:
        node(Put(key, b"1234567890"))
    node(TrimHistory(node.machine.revision))
    assert node(node.moves(*keys)).count == len(keys)
    stored = node.machine
    for _ in range(50):
        try:
            _, (command,) = decode_entry(encode_entry(0, [encode(generator.command(kind))]))
        except ValueError:
            continue
        node.machine = stored.copy()
        node.with_values(command)
