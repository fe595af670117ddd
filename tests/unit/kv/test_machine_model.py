"""Compares the state machine with a plain dict, taking images and loading snapshots at arbitrary points."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.kv import command as commands
from raftkv.kv import table as table_module
from raftkv.kv.image import Image, Layout, Page, Section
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
    Step,
    Transaction,
)
from raftkv.kv.operations.append import Appended, ResultTooLarge
from raftkv.kv.operations.delete import Deleted
from raftkv.kv.operations.get import Got
from raftkv.kv.operations.increment import Incremented, NotANumber
from raftkv.kv.operations.operation import PreconditionFailed
from raftkv.kv.operations.put import Written
from raftkv.kv.operations.tokens import TokenCreated, TokenRefused, TokenRevoked
from raftkv.kv.operations.transaction import TransactionDone
from raftkv.kv.prefixes import prefix_end
from raftkv.kv.tokens import Grant, Token
from raftkv.model import DEFAULT_CONTENT_TYPE, Applied, IdempotencyMismatch, Item, Result
from raftkv.storage.snapshot.codec import decode_pages, encode_page
from tests.support.seeds import sample
from tests.unit.kv.commands import (
    AnyCommand,
    Commands,
    Prefixes,
    operations,
)
from tests.unit.kv.images import kept_by


@pytest.fixture(autouse=True, scope="module")
def small_blocks() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(table_module, "BLOCK_KEYS_MAX", 6)
        patch.setattr(table_module, "_BLOCK_KEYS_HALF", 3)
        patch.setattr(table_module, "_BLOCK_KEYS_LOW", 2)
        patch.setattr(table_module, "_BLOCK_KEYS_LOADED", 4)
        yield


# --- The model, which copies the whole dict for a transaction ------------------------------------------


@dataclass
class Model:
    items: dict[bytes, Item] = field(default_factory=dict)
    revision: int = 0
    outcomes: dict[bytes, tuple[bytes, Result]] = field(default_factory=dict)
    tokens: dict[str, Token] = field(default_factory=dict)

    def apply(self, index: int, command: Command) -> Applied:
        keyed = command.idempotency
        if keyed is not None and keyed.key in self.outcomes:
            fingerprint, outcome = self.outcomes[keyed.key]
            if fingerprint != keyed.fingerprint:
                return Applied(index, IdempotencyMismatch())
            return Applied(index, outcome, replayed=True)
        result = self.run(command)
        if keyed is not None:
            self.outcomes[keyed.key] = keyed.fingerprint, result
        return Applied(index, result)

    def run(self, command: Command) -> Result:
        match command:
            case Transaction():
                return self.transaction(command)
            case DeletePrefix():
                keys = sorted(key for key in self.items if key.startswith(command.prefix))
                deleted = keys[: max(command.limit, 0)]
                for key in deleted:
                    del self.items[key]
                self.revision += bool(deleted)
                return Deleted(self.revision, len(deleted), more=len(keys) > len(deleted))
            case CreateToken(token=token):
                if command.only_first and self.tokens:
                    return TokenRefused("not_first")
                if token.id in self.tokens:
                    return TokenRefused("exists")
                self.tokens[token.id] = token
                self.revision += 1
                return TokenCreated(self.revision)
            case RevokeToken():
                return self.revoke(command.id)
            case _:
                result = self.operation(command, self.revision + 1)
                assert not isinstance(result, Got)
                return result

    def revoke(self, name: str) -> Result:
        if name not in self.tokens:
            return TokenRefused("missing")
        roots = {token_id for token_id, token in self.tokens.items() if is_root(token)}
        if roots == {name}:
            return TokenRefused("last_admin")
        del self.tokens[name]
        self.revision += 1
        return TokenRevoked(self.revision)

    def transaction(self, transaction: Transaction) -> Result:
        saved = dict(self.items), self.revision
        succeeded = all(self.compare(compare) for compare in transaction.compare)
        responses = []
        for operation in transaction.success if succeeded else transaction.failure:
            response = self.operation(operation, saved[1] + 1)
            if isinstance(response, PreconditionFailed | NotANumber | ResultTooLarge):
                self.items, self.revision = saved
                return response
            responses.append(response)
        return TransactionDone(succeeded, self.revision, tuple(responses))

    def compare(self, compare: Compare) -> bool:
        item = self.items.get(compare.key)
        actual: object
        if compare.target == "exists":
            actual = item is not None
        elif compare.target == "value":
            actual = None if item is None else item.value
        else:
            actual = 0 if item is None else getattr(item, compare.target)
        same = type(actual) is type(compare.value)
        return {
            "==": lambda: same and actual == compare.value,
            "!=": lambda: not same or actual != compare.value,
            "<": lambda: same and actual < compare.value,  # type: ignore[operator]
            ">": lambda: same and actual > compare.value,  # type: ignore[operator]
        }[compare.operator]()

    def operation(self, operation: Step, revision: int) -> OperationOutcome:
        old = self.items.get(operation.key)
        if isinstance(operation, Get):
            return Got(old)
        condition = operation.condition or Condition()
        current = old.mod_revision if old else 0
        if condition.revision not in (None, current) or condition.exists not in (None, old is not None):
            return PreconditionFailed(current)
        base = old or Item(operation.key, b"", DEFAULT_CONTENT_TYPE, revision, 0, 0)
        new = replace(base, mod_revision=revision, version=base.version + 1)
        match operation:
            case Put():
                new = replace(
                    new, value=operation.value, content_type=operation.content_type or DEFAULT_CONTENT_TYPE
                )
                result: OperationOutcome = Written(
                    revision, old is None, old if operation.return_previous else None
                )
            case Delete():
                if old is None:
                    return Deleted(self.revision, 0)
                del self.items[operation.key]
                self.revision = revision
                return Deleted(revision, 1, previous=old if operation.return_previous else None)
            case Append():
                value = base.value + operation.value
                if len(value) > operation.value_bytes_max:
                    return ResultTooLarge(len(value), operation.value_bytes_max)
                kind = old.content_type if old else operation.content_type or DEFAULT_CONTENT_TYPE
                new = replace(new, value=value, content_type=kind)
                result = Appended(revision, len(value))
            case Increment():
                digits = base.value[1:] if base.value[:1] == b"-" else base.value
                if old and not (digits.isdigit() and -(2**63) <= int(base.value) < 2**63):
                    return NotANumber("")
                total = int(base.value or b"0") + operation.by
                if not -(2**63) <= total < 2**63:
                    return NotANumber("")
                new = replace(new, value=b"%d" % total)
                result = Incremented(revision, total)
        self.items[operation.key] = new
        self.revision = revision
        return result


def is_root(token: Token) -> bool:
    """Reimplements `Token.is_root` independently."""
    return token.expires_ms == 0 and Grant("admin", b"") in token.grants


OperationOutcome = (
    Written | Deleted | Appended | Incremented | Got | PreconditionFailed | NotANumber | ResultTooLarge
)

# --- Commands, on few keys so that they collide -------------------------------------------------------


def without_detail(applied: Applied) -> Applied:
    """Drops NotANumber's human-readable detail, which the model does not produce."""
    if isinstance(applied.result, NotANumber):
        return Applied(applied.index, NotANumber(""), applied.replayed)
    return applied


def pages(image: Image, count: int = 3) -> list[Page]:
    collected = []
    while page := image.next_page(count):
        collected.append(page)
    return collected


def dump(machine: Machine) -> bytes:
    return b"".join(map(encode_page, pages(machine.image())))


def reloaded(machine: Machine) -> Machine:
    for layout in Layout:
        raw = b"".join(map(encode_page, pages(machine.image(layout))))
        machine = Machine.load(machine.state(), decode_pages(raw), layout)
    return machine


Steps = st.lists(
    st.tuples(st.just("apply"), Commands)
    | st.tuples(st.just("image"), st.none() | Prefixes)
    | st.tuples(st.just("page"), st.integers(0, 3), st.integers(1, 7))
    | st.tuples(st.just("close"), st.integers(0, 3))
    | st.tuples(st.just("reload")),
    max_size=60,
)


@settings(max_examples=sample(300))
@given(st.lists(operations(st.none()), max_size=40), Steps)
def test_machine_agrees_with_the_model(first: list[Step], steps: list[tuple[object, ...]]) -> None:
    machine, replica, model = Machine(), Machine(), Model()
    images: list[tuple[Image, list[Item]]] = []
    index = 0
    for step in [*(("apply", command) for command in first), *steps]:
        match step:
            case ("apply", command):
                index += 1
                assert isinstance(command, Command)
                applied = machine.apply(index, index, command)
                assert without_detail(applied) == without_detail(model.apply(index, command))
                assert replica.apply(index, index, command) == applied
            case ("image", prefix):
                assert prefix is None or isinstance(prefix, bytes)
                image = machine.image() if prefix is None else machine.image_of_items(prefix)
                keys = sorted(key for key in model.items if key.startswith(prefix or b""))
                images.append((image, [model.items[key] for key in keys]))
            case ("page", int(which), int(count)) if which < len(images):
                check_next_page(*images[which], count)
            case ("close", int(which)) if which < len(images):
                images.pop(which)[0].close()
            case ("reload",):
                replica = reloaded(replica)
    check(machine, model)
    assert dump(machine) == dump(replica)
    assert machine.state() == replica.state()
    for image, remaining in images:
        while remaining:
            check_next_page(image, remaining, 4)
        pages(image)
        assert kept_by(image) == 0


def check_next_page(image: Image, remaining: list[Item], count: int) -> None:
    page = image.next_page(count)
    if page.section is Section.ITEMS:
        items = list(page.items())
        assert items == remaining[: len(items)]
        assert len(items) == min(count, len(remaining))
        del remaining[: len(items)]
    else:
        assert not remaining


def check(machine: Machine, model: Model) -> None:
    items = [model.items[key] for key in sorted(model.items)]
    assert machine.scan(b"", None, 1000) == items
    assert (machine.revision, machine.keys) == (model.revision, len(items))
    assert list(machine.tokens) == [model.tokens[name] for name in sorted(model.tokens)]
    types = [item.content_type for item in items if item.content_type != DEFAULT_CONTENT_TYPE]
    assert machine.bytes == sum(len(i.key) + len(i.value) for i in items) + sum(
        len(t.encode()) for t in types
    )
    for prefix in (b"k1", b"\xff", b""):
        expected = [item for item in items if item.key.startswith(prefix)]
        assert machine.scan(prefix, prefix_end(prefix), 1000) == expected
        assert machine.scan(prefix, prefix_end(prefix), 2) == expected[:2]
    assert all(machine.get(key) == model.items.get(key) for key in [b"k01", b"k30", b"k", b"nothing"])


# --- Totality: any command that decodes can be applied -------------------------------------------------


@given(st.lists(st.tuples(st.integers(0, 2**63), AnyCommand), max_size=30))
def test_any_decodable_command_applies_and_survives_a_snapshot(entries: list[tuple[int, Command]]) -> None:
    machine = Machine()
    for index, (at_ms, command) in enumerate(entries, 1):
        log_time_ms, decoded = commands.decode_entry(commands.encode_entry(at_ms, [commands.encode(command)]))
        (decoded_command,) = decoded
        assert decoded_command == command
        machine.apply(index, log_time_ms, decoded_command)
    loaded = reloaded(machine)
    assert dump(loaded) == dump(machine)
    assert (loaded.state(), loaded.keys, loaded.bytes) == (machine.state(), machine.keys, machine.bytes)
    assert loaded.idempotency.memory_bytes == machine.idempotency.memory_bytes


def test_discarding_a_replaced_machine_keeps_open_images_valid() -> None:
    for opened in (True, False):
        machine = Machine()
        for n in range(50):
            machine.apply(n, 0, Put(b"%02d" % n, b"v", idempotency=Idempotency(b"c/%d" % (n + 1), b"")))
        image = machine.image_of_items() if opened else None
        machine.discard()
        assert machine.idempotency.records == 0
        assert machine.keys == (50 if opened else 0)
        if image is not None:
            assert sum(map(len, pages(image))) == 50


@given(st.lists(st.tuples(st.integers(0, 40_000), st.integers(0, 8)), max_size=200), st.integers(0, 200))
def test_expiry_is_unaffected_by_a_reload(keyed: list[tuple[int, int]], reload_at: int) -> None:
    machine, replica = Machine(), Machine()
    now_ms = 0
    for index, (wait_ms, client) in enumerate(keyed):
        now_ms += wait_ms
        name = b"c%d/%d" % (client, index + 1) if client % 2 else b"plain %d" % index
        command = Put(b"k%d" % client, b"", idempotency=Idempotency(name, b""))
        if index == reload_at % len(keyed):
            replica = reloaded(replica)
        machine.apply(index, now_ms, command)
        replica.apply(index, now_ms, command)
        assert machine.idempotency.due_ms == replica.idempotency.due_ms
    assert dump(machine) == dump(replica)
