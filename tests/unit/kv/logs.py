"""Logs of plausible commands with all their options, which are the same on every run and every Python.

Keys, times and limits come from small sets, so commands often meet each other and land exactly on a boundary.
"""

from __future__ import annotations

from functools import cache
from random import Random
from typing import get_args

import pytest

from raftkv.kv import idempotency, leases, objects, queues, record, sorting, state_hash, table
from raftkv.kv import operations as op
from raftkv.kv.history import history, past
from raftkv.kv.history.bounds import Window
from raftkv.kv.idempotency import Qualified, Terms, acknowledging
from raftkv.kv.machine import Machine
from raftkv.kv.operations import get, users, values
from raftkv.kv.operations.compare import CompareOperator, CompareTarget, RangeTarget
from raftkv.kv.operations.operation import ALL_KEYS
from raftkv.kv.operations.queues import (
    AddDelayedJob,
    AddJob,
    ClaimJob,
    CompleteJob,
    Enqueue,
    EnqueueDelayed,
    FailJob,
    ReleaseJob,
)
from raftkv.kv.operations.tokens import HandOverTokens, Transfer, TransferTokens
from raftkv.kv.quotas import PrefixQuota, TokenQuota
from raftkv.kv.tokens import Grant, IdentityToken, Permission, Role, Token, User
from raftkv.model import DEFAULT_CONTENT_TYPE, Applied, Reference
from tests.unit.kv.stored_log import digest

ENTRIES = 600
TICK_MS = 10_000
KEYS = (b"a", b"a/", b"a/1", b"a/2", b"a/3", b"a/x/", b"a/x/1", b"a/x0", b"a0", b"b/1", b"b/2", b"\xff")
PREFIXES = (b"", b"a/", b"a/x/", b"b/")
VALUES = (b"", b"1", b"-7", b"12", b"abc", b"0" * 32)
FLAG, IDS, NAMES = (False, True), ("t1", "t2", "t3", "t4"), ("root", "team")
GRANTS = ((Grant("admin"),), (Grant("read", b"a/"), Grant("write", b"b/")), (Grant("admin", b"a/"),))

# What a field of that name may be. `_Writer` has a method for those that depend on the state.
CHOICES = {
    **dict.fromkeys(("return_previous", "descending", "keys_only", "expired", "replaces", "revokes"), FLAG),
    **dict.fromkeys(("enabled", "reads", "writes", "initial"), FLAG),
    **dict.fromkeys(("anonymous", "only_first", "no_password"), (False, False, False, True)),
    **dict.fromkeys(("id", "owner", "creator", "successor", "token"), IDS),
    **dict.fromkeys(("name", "user", "role", "member", "issuer", "subject", "url"), NAMES),
    **dict.fromkeys(("salt", "hash", "bcrypt", "waiter"), (b"", b"x", b"y")),
    **dict.fromkeys(("cost", "password_cost"), ((1, 1, 1), (2, 1, 1))),
    **dict.fromkeys(("ttl_ms", "grace_ms", "expires_ms"), (0, TICK_MS, 3 * TICK_MS)),
    **dict.fromkeys(("ids", "held"), ((), (1,), (3, 2))),
    **dict.fromkeys(("created_ms", "rate", "size", "move", "stall", "seconds", "count"), (0, 5, 90)),
    **dict.fromkeys(("unix_ms", "nonce", "point", "time_ms"), (0, 1, 5_000)),
    **dict.fromkeys(("cluster", "hashes_ranges_in", "isolates_in"), ("c1", "c1", "c2")),
    **dict.fromkeys(("prefix", "lock"), PREFIXES),
    **dict.fromkeys(("is_out_of_space", "unless_repeated"), FLAG),
    **dict.fromkeys(("backoff_ms", "backoff_ms_max", "delay_ms"), (0, TICK_MS, 3 * TICK_MS)),
    "queue": (b"a", b"a", b"a/x"),
    "error": VALUES,
    "attempts_max": (0, 1, 2),
    "key": KEYS,
    "start": (b"", b"a/", b"a/2", b"a/x/"),
    "end": (b"a/2", b"a/x0", b"a0", None),
    "range_end": (b"", b"a0"),
    "value": VALUES,
    "content_type": (DEFAULT_CONTENT_TYPE, "a/b"),
    "lease": (0, 1, 2, 3),
    "by": (1, -3),
    "limit": (0, 1, 2, 4, ALL_KEYS),
    "value_bytes_max": (3, 4, 70),
    "bytes_max": (3, 32, 64, 1 << 20, 1 << 20),
    "order": ("key", "key", *get_args(sorting.Order)),
    "operator": get_args(CompareOperator),
    "grants": GRANTS,
    "roles": ((), ("root",)),
    "created_by": ("", "t1", "t1+"),
    "withdrawn": ((), (0,), (1,)),
    "store_id": ("", "s"),
    "mode": ("on", "on", "on", "on", "draining", "off"),
    "changes": (8, 70),
    "bytes": (2_000, 1 << 20),
    "age_ms": (2 * TICK_MS, 64 * TICK_MS),
    "lasting": (None, Window(20, 1 << 20, 4 * TICK_MS)),
    "cluster_level": (5,),
}

PUTS = (op.Put, op.Put, op.LeasedPut)
WRITES = (*PUTS, *PUTS, op.Delete, op.Touch, op.Append, op.ExpiringAppend, op.Increment, op.ExpiringIncrement)
STEPS = (*WRITES, op.DeleteRange, op.Get, *[op.GetRange] * 4, op.RangeTransaction)
DATA = (*WRITES, op.DeletePrefix, op.DeleteRange, op.GrantLease, *[op.Transaction, op.RangeTransaction] * 3)
LEASES = (op.GrantLease, op.GrantOwnedLease, op.RenewLeases, op.EndLease, op.Fenced)
CLAIMS = (op.ClaimLock, op.RepeatableClaim, op.OwnedClaim, op.ReleaseLock, op.AbandonLock)
UPLOADS = (values.ReserveObject, values.MoveValues, values.PutReference, values.TrimHistory)
TOPICS = {
    "first_release": (op.Put, op.Delete, op.Append, op.Increment, op.DeletePrefix),
    "before_level_5": (*DATA, op.EndLease, op.Compact, op.Fenced),
    "keys": (*DATA, op.ExpireOutcomes),
    "history": (*DATA, op.BeginTerm, op.Adopt, op.Compact, op.MakeHistoryLast, op.EndLease),
    "locks": (*PUTS, op.Touch, op.CreateToken, op.SetTokenQuota, op.ExpireOutcomes, *LEASES, *CLAIMS * 2),
    "quotas": (*DATA, *[op.SetPrefixQuota] * 3, op.OwnedClaim, op.EndLease, op.ExpireOutcomes),
    "tokens": (
        *(op.CreateToken, op.CreateToken, op.CreateIdentityToken, op.RevokeToken, op.RevokeToken),
        *(HandOverTokens, TransferTokens, op.SetTokenQuota),
    ),
    "users": (*get_args(users.UserCommand), op.SetRole, op.DeleteRole, op.RevokeToken, op.SetTokenQuota),
    "cold_values": (*DATA, *UPLOADS * 3, values.RecallValues, op.SetPrefixQuota, *[values.WithValues] * 6),
    "queues": (
        *(AddJob, ClaimJob, FailJob) * 3,
        CompleteJob,
        ReleaseJob,
        op.EndLease,
        op.SetPrefixQuota,
        op.Transaction,
    ),
    "delayed_jobs": (AddJob, AddDelayedJob, ClaimJob, CompleteJob, op.EndLease, op.SetPrefixQuota),
    "jobs_in_transactions": (
        *(op.Transaction, ClaimJob) * 3,
        *(CompleteJob, FailJob, op.EndLease, op.SetPrefixQuota),
    ),
    "restored_locks": (*LEASES, *CLAIMS * 2, op.StopRenewals, AddJob, ClaimJob, CompleteJob),
    "level_14": (*DATA, op.ExpireOutcomes, *LEASES, *CLAIMS * 2),
    "imports": (*PUTS, op.ImportedPut, op.ImportedPut, op.GrantLease, op.EndLease, op.SetPrefixQuota),
    "objects": (*PUTS, op.DeleteRange, *UPLOADS, *get_args(values.ValueCommands)),
}


@cache
def log_of(topic: str) -> tuple[list[tuple[int, int, op.Command, Applied]], bytes]:
    """Returns each command with its index, its time and its outcome, and the final state hash."""
    writer = _Writer(topic)
    for index in range(2, ENTRIES):
        writer.time_ms += writer.pick(0, 0, 0, 0, TICK_MS)
        for _ in range(writer.pick(1, 1, 2)):
            writer.apply(index, writer.make(writer.pick(*TOPICS[topic]), idempotency=writer.retry_key()))
    return writer.log, writer.machine.state_hash


def shrink_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes a dozen keys take the paths of millions. None of these sizes may change a result."""
    for module, sizes in {
        table: {"BLOCK_KEYS_MAX": 4, "_BLOCK_KEYS_HALF": 2, "_BLOCK_KEYS_LOW": 2, "_BLOCK_KEYS_LOADED": 3},
        history: {"SEGMENT_CHANGES": 3, "SEGMENTS_FREED_AT_ONCE": 1},
        past: {"SCANNED_AT_ONCE": 2},
        get: {"_READ_AT_ONCE_MAX": 1, "PAGE_RECORDS": 2},
        sorting: {"SORTED_AT_ONCE": 2},
        record: {"_ROWS_PER_CALL": 2},
        state_hash: {"_PARTS_AT_ONCE": 5, "_PIECES_AT_ONCE": 2},
        leases: {"_READ_AT_ONCE": 1},
        queues: {"SKIPPED_KEYS_MIN": 1, "INDEXES_MAX": 3},
        objects: {"_SCANNED_AT_ONCE": 2},
        idempotency: {"_SCANNED_AT_ONCE": 2},
    }.items():
        for name, size in sizes.items():
            monkeypatch.setattr(module, name, size)


class _Writer:
    def __init__(self, topic: str) -> None:
        self.machine, self.log, self.time_ms = Machine(), [], 0
        self._random = Random(topic).random  # Only this method is guaranteed to keep its sequence.
        self._steps = (*STEPS, *(Enqueue, EnqueueDelayed) * 8) if topic == "jobs_in_transactions" else STEPS
        self._store: dict[bytes, bytes] = {}
        self._level = 14 if topic == "level_14" else 5
        if topic == "before_level_5":
            self.apply(1, op.KeepHistory(30, 1 << 20, 1 << 30, 0))
        elif topic != "first_release":
            rules = {"cluster_level": self._level, "hashes_ranges_in": "c1", "isolates_in": "c1"}
            self.apply(1, op.BeginTerm(30, 1 << 20, 1 << 30, 0, **rules))
            self.apply(1, op.Adopt("c1", 0))
        if values.MoveValues in TOPICS[topic]:
            self.apply(1, values.SetValueMode("on"))

    def apply(self, index: int, command: op.Command) -> None:
        self.log.append((index, self.time_ms, command, self.machine.apply(index, self.time_ms, command)))

    def pick(self, *choices):
        return choices[int(self._random() * len(choices))]

    def retry_key(self) -> op.Idempotency | None:
        if self.pick(True, True, True, False):
            return None
        number, request = len(self.log) // 20 + self.pick(1, 2, 3), self.pick(b"f", b"f", b"g") * 16
        terms = self.pick(1, 15 * TICK_MS, Terms(0, is_fenced=True), Terms(15 * TICK_MS, is_fenced=True))
        sequence = b"d" * (16 if self._level == 14 else 1)
        key = self.pick(b"", b"t1\0") + self.pick(b"c/%d", sequence + b"/%d", b"plain%d") % number
        return op.Idempotency(
            key, self.pick(request, acknowledging(request, number - 1), Qualified(request, terms))
        )

    def make(self, kind: type, **given):
        fields = self._data_fields(kind) or self._access_fields(kind) or self._value_fields(kind)
        fields |= given
        for name in kind.__struct_fields__:
            if name not in fields and name != "idempotency":
                fields[name] = self.pick(*CHOICES[name]) if name in CHOICES else getattr(self, f"_{name}")()
        return kind(**fields)

    def _data_fields(self, kind: type) -> dict:
        if kind in (op.Compare, op.RangeCompare):
            targets = get_args(CompareTarget if kind is op.Compare else RangeTarget)
            target = self.pick(*(each for each in targets if each != "number" or self._level == 14))
            choices = {"value": VALUES, "exists": FLAG, "version": (0, 1, 2), "lease": (0, 1)}
            choices["number"] = (1, -7, 9, b"9", b"012")
            return {"target": target, "value": self.pick(*choices.get(target, (0, self._revision())))}
        if kind in CLAIMS:
            lease = self.pick(1, 2, 3)
            key = self.pick(b"a/%x", b"a/%x", b"b/%x") % lease
            if kind is not op.ReleaseLock:
                return {"key": key, "lease": lease}
            claim = self.machine.get(key)
            return {"key": key, "token": self.pick(1, claim.create_revision if claim else 0)}
        if kind in (CompleteJob, FailJob, ReleaseJob):
            lease = self.pick(1, 2, 3)
            keys = self.machine.leases.keys_of(lease, 1)
            return {"lease": lease, "token": self.machine.get(keys[0]).create_revision if keys else 0}
        if kind is op.Fenced:
            return {"token": self.machine.fencing_token(b"a/"), "command": self.make(self.pick(*DATA))}
        if kind is op.SetPrefixQuota:
            quota = PrefixQuota(self.pick(None, 8, 50), self.pick(None, 1, 4))
            return {"quota": self.pick(None, quota, quota)}
        return {}

    def _access_fields(self, kind: type) -> dict:
        match kind:
            case op.SetTokenQuota:
                return {"quota": self.pick(None, TokenQuota(0), TokenQuota(1, 2), TokenQuota(None, 1))}
            case op.CreateToken | op.CreateIdentityToken:
                return {"token": self.make(Token if kind is op.CreateToken else IdentityToken)}
            case op.SetRole:
                return {"role": self.make(Role)}
            case users.AddUser:
                return {"user": self._source()}
            case users.RevokePermission:
                return {"key": self.pick(b"a", b"a/")}
        return {}

    def _value_fields(self, kind: type) -> dict:
        match kind:
            case values.WithValues:
                command = self.make(self.pick(op.Append, op.Increment, op.RangeTransaction))
                needed = [each.digest for each in command.needs(self.machine)]
                return {"command": command, "values": tuple((each, self._store[each]) for each in needed)}
            case values.ForgetObjects:
                stored = self.machine.objects.scan()
                return {"objects": tuple((each.number, self.pick(0, each.time_ms)) for each in stored)}
        return {}

    def _some(self, *kinds: type, counts=(0, 1)) -> tuple:
        return tuple(self.make(self.pick(*kinds)) for _ in range(self.pick(*counts)))

    def _revision(self) -> int:
        return max(0, self.machine.revision - self.pick(-1, 0, 1, 2, 4, 8))

    def _index(self) -> int:
        return max(0, self.machine.applied_index - self.pick(0, 5, 50))

    def _granted(self) -> int:
        lease = self.machine.leases.get(1)
        return self.pick(0, 0, lease.granted if lease else 1)

    def _condition(self) -> op.Condition | None:
        return self.pick(
            *[None] * 6, op.Condition(self.pick(None, 0, self._revision()), self.pick(None, *FLAG))
        )

    def _mod_revisions(self) -> tuple[int, int]:
        return self.pick(*[(0, 0)] * 4, (self._revision(), 0), (0, self._revision()))

    def _success(self) -> tuple:
        return self._some(*self._steps, counts=(1, 2, 3))

    _create_revisions, _failure = _mod_revisions, _success

    def _compare(self) -> tuple:
        return self._some(op.Compare)

    def _ranges(self) -> tuple:
        return self._some(op.RangeCompare, counts=(1, 1, 2))

    def _transfers(self) -> tuple:
        return self._some(Transfer, counts=(4,))

    def _source(self) -> User:
        return self.make(User, grants=(), created_by="")

    def _permission(self) -> Permission:
        return self.make(Permission, key=self.pick(b"a", b"a/"))

    def _object(self) -> int:
        return max(0, self.machine.objects.next_number - self.pick(0, 1, 1, 1, 1, 2))

    def _objects(self) -> tuple:
        return tuple(each.number for each in self.machine.objects.scan())

    def _upload(self, value: bytes) -> bytes:
        self._store[digest(value)] = value
        return digest(value)

    def _reference(self) -> Reference:
        return Reference(self._object(), 0, 40, self._upload(bytes(40)), large=True)

    def _values(self) -> tuple:
        return tuple(
            (
                item.key,
                item.mod_revision,
                self._store[item.reference.digest] if item.reference else item.value,
            )
            for item in self.machine.scan(self.pick(*PREFIXES), None, 8)
        )

    def _moves(self) -> tuple:
        return tuple(
            values.Move(key, revision, 100 * at, len(value), self._upload(value))
            for at, (key, revision, value) in enumerate(self._values())
        )
