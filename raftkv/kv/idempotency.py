"""Stores the result of each write with an idempotency key, its *outcome*, so that a retry gets it again.

For example, a client increments a counter with the idempotency key `order/7`. The result, 42, is stored, but
the response is lost. A retry with `order/7` returns 42 without incrementing again. A different request with
that key is rejected.

There are three kinds of keys:

- A *long-lived* key is kept for the TTL that its request specifies (`long_lived.py`), even if it has the form
  of a sequence key.
- For a *sequence* key, `<client>/<n>`, the last 1,024 outcomes of each client are kept, counted from the
  highest n. They are forgotten once the client has written nothing for 120 to 240 s of log time. The client
  is 16 hexadecimal digits, to which a hyphen and a number may be added.
- Any other key is *plain*, and is kept for at least 120 s of log time.

Below `WITH_NATURAL_KEYS`, any name can be a client, such as `order`. Such a sequence takes no more writes
once the level has risen, but answers retries until it is forgotten.

The first request under a key decides its kind. A retry finds the outcome even if it specifies another TTL.

A write of a sequence may *acknowledge* all numbers up to a lower one (Raft thesis §6.3). Their outcomes are
deleted, and one *tombstone* takes the place of each consecutive run, so that a delayed duplicate is rejected.
A tombstone is an outcome without a fingerprint, so it needs no new snapshot format and expires like any
other. A number whose write was never applied gets no tombstone. So acknowledgements don't change which writes
are applied, and a release that ignores them restores the same data from the log.

If a write is rejected because its sender has lost a lock or a lease, the next holder must be able to submit
it under the same key. That outcome is therefore stored under a plain key that includes the fingerprint, where
only retries of the rejected request find it.

A key may begin with its owner, a token's id, and a zero byte. So callers can't use up or read each other's
keys. An outcome without an owner is from before the upgrade to this rule, or before tokens were turned on. It
is replayed to any caller who repeats that exact request.

A leader serves a known key from memory, without a log entry (`service/writes/idempotency.py`). So a client
that only sends retries is forgotten after 120 s, too.

A *fingerprint* identifies the request, so that a key which is reused for another request is rejected. A
*session* is the number under which a client's outcomes are stored.

Sequence keys and plain keys are stored in four ordered tables, so that snapshots include them:

    plain     key                          -> msgpack [queued_ms, fingerprint, result]
    clients   client                       -> session u64 | highest u64 | used_ms u64 | queued_ms u64
    outcomes  session u64 | n u64 (both big endian)  -> msgpack [fingerprint, result]
    queue     sequence u64 big endian | "p"  -> key of `plain`                                a plain entry
              sequence u64 big endian | "c"  -> "c" | client                                  a client entry
              sequence u64 big endian | "c"  -> "d" | session u64 | next_n u64 | highest u64  a dropping entry

The queue drives expiry. It is first in, first out, and its head is due once it has waited for 120 s:

- A plain entry is removed, together with its outcome.
- A client entry goes to the end of the queue if the client has written in the last 120 s. Otherwise the
  client is forgotten, and the entry turns into a dropping entry.
- A dropping entry deletes the session's outcomes one in each step, so that expiry costs no command a thousand
  deletions. A client that returns meanwhile gets a new session, so old and new outcomes never mix.

Expiry is part of applying commands, so it is the same on every node. A command adds at most one outcome, and
takes up to `STEPS_PER_COMMAND` steps of expiry.

A result is stored as plain arrays:

    result = [tag, field*]
    item   = [key, value, content_type, create_revision, mod_revision, version, lease?, reference?]

An item's last two elements are left out if they are not set.
A field may be a result, an item, or an array of either. A tag is text and a key is bytes, so the type of the
first element tells the three apart.
"""

from __future__ import annotations

import re
import struct
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import cache
from typing import Any, Final, NamedTuple, Protocol

import msgspec
from msgspec.structs import astuple

from raftkv.kv.history.bounds import Bounds
from raftkv.kv.long_lived import TTL_MS_MAX, LongLivedOutcomes
from raftkv.kv.record import Items
from raftkv.kv.table import Table
from raftkv.levels import WITH_NATURAL_KEYS
from raftkv.model import IdempotencyExpired, IdempotencyMismatch, Item, Reference, Rejected, Result

# How long an entry waits in the expiry queue, in log time.
KEEP_MS: Final = 120_000
WINDOW: Final = 1_024  # four times the 256 that a client may have in flight
STEPS_PER_COMMAND: Final = 4  # Expiry must remove outcomes faster than commands add them.
_RECORD_OVERHEAD_BYTES: Final = 200  # object headers and dict slots of an outcome and its queue entry
_NEVER: Final = 1 << 66  # above any log time
_SCANNED_AT_ONCE: Final = 1_000
_SCANNED_BYTES_MAX: Final = 1 << 20
_DIGEST_HEADER: Final = b"\xc4\x20"  # In msgpack, the digest of every reference begins with this.
# A tombstone is stored at the last number of its run, and holds the run's length.
_TOMBSTONES: Final = [msgspec.msgpack.encode((b"", length)) for length in range(WINDOW + 1)]
_RUN_LENGTHS: Final = {row: length for length, row in enumerate(_TOMBSTONES)}

# The kinds of entries in the queue.
_PLAIN_TAG: Final = b"p"
_CLIENT_TAG: Final = b"c"
_DROPPING_TAG: Final = b"d"

_SEQUENCE_KEY = re.compile(rb"((?:[0-9a-z]+\0)?[0-9a-f]{16}(?:-[0-9]{1,9})?)/([1-9][0-9]{0,18})")
_NUMBERED_KEY = re.compile(rb"((?:[0-9a-z]+\0)?[A-Za-z0-9_-]{1,64})/([1-9][0-9]{0,18})")
_QUEUE_KEY = struct.Struct(">Qc")
_CLIENT = struct.Struct("<QQQQ")
_OUTCOME_KEY = struct.Struct(">QQ")
_ACKNOWLEDGING = struct.Struct("<16sQ")
_DROPPING = struct.Struct("<cQQQ")

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


class Terms(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request's options for storing its outcome. A retry may specify different ones."""

    ttl_ms: int = 0  # If set, the key is long-lived.
    is_fenced: bool = False  # If set, a rejection for a lost lock or lease does not consume the key.


class Qualified(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The fingerprint of a request that has terms. A bare number is `Terms.ttl_ms`.

    New options change the type of an existing field instead of adding a field, so that an older release fails
    to decode the log entry. It would silently ignore an additional field, and then restore a different state
    from a backup.
    """

    digest: bytes
    terms: int | Terms


Fingerprint = bytes | Qualified  # The bytes are a digest of the request, or come from `acknowledging`.
_NO_TERMS: Final = Terms()


def digest_of(fingerprint: Fingerprint) -> bytes:
    if not isinstance(fingerprint, bytes):
        return fingerprint.digest
    return _ACKNOWLEDGING.unpack(fingerprint)[0] if len(fingerprint) == _ACKNOWLEDGING.size else fingerprint


def acknowledging(digest: bytes, number: int) -> bytes:
    """Returns the fingerprint of a write that acknowledges its sequence up to `number`."""
    return _ACKNOWLEDGING.pack(digest, number)


def _acknowledged_by(fingerprint: Fingerprint) -> int:
    if isinstance(fingerprint, bytes) and len(fingerprint) == _ACKNOWLEDGING.size:
        return int(_ACKNOWLEDGING.unpack(fingerprint)[1])
    return 0


def is_sequence(key: bytes) -> bool:
    return _SEQUENCE_KEY.fullmatch(key) is not None


def terms_of(fingerprint: Fingerprint) -> Terms:
    if isinstance(fingerprint, bytes):
        return _NO_TERMS
    terms = fingerprint.terms
    return Terms(ttl_ms=terms or KEEP_MS) if isinstance(terms, int) else terms


class Keyed(Protocol):
    """An idempotency key, and the fingerprint of its request."""

    @property
    def key(self) -> bytes: ...
    @property
    def fingerprint(self) -> Fingerprint: ...


class Known(NamedTuple):
    """The result of a keyed command that must not run. `replayed` means that it is the stored outcome."""

    result: Result
    replayed: bool


class Slot(msgspec.Struct, frozen=True, gc=False):
    """Where to store a new outcome. It carries the client's row, so that `keep` need not read it again.

    One is created for every keyed write, and a struct costs less than a named tuple.
    """

    name: bytes  # the plain or long-lived key, or the client
    n: int | None = None  # the number of the client's request; None for a plain key
    session: int | None = None  # None if the client has none yet
    highest: int = 0  # the highest `n` of the session
    queued_ms: int = 0  # the log time at which the client last entered the queue


class _Outcome(NamedTuple):
    fingerprint: bytes
    result: list[Any]  # as `_to_array` returns it


class IdempotencyTable:
    """The stored outcomes. `Machine` looks up each keyed command, and calls `keep` if it has run it.

    Each row of `plain` and of `clients` has exactly one entry in `queue`, so every outcome expires.
    """

    __slots__ = (
        "_bounds",
        "clients",
        "due_ms",
        "held_bytes",
        "long_lived",
        "outcomes",
        "plain",
        "queue",
        "sequence",
    )

    def __init__(self, bounds: Bounds, changes: list[bytes] | None = None) -> None:
        self._bounds = bounds  # for the level
        self.plain = Table(changes)
        self.clients = Table(changes)
        self.outcomes = Table(changes)
        self.queue = Table(changes)
        self.long_lived = LongLivedOutcomes(changes)
        self.held_bytes: dict[str, int] = {}  # each owner's part of `memory_bytes`, derived from the tables
        self.sequence = 0  # numbers queue entries and sessions
        self.due_ms = _NEVER  # the log time from which `expire` has work; `_NEVER` if the queue is empty

    @property
    def records(self) -> int:
        """The number of stored outcomes, without the long-lived ones."""
        return self.plain.count + self.outcomes.count

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory that the `records` use."""
        overhead = _RECORD_OVERHEAD_BYTES * (self.records + self.clients.count)
        return self.plain.bytes + self.clients.bytes + self.outcomes.bytes + self.queue.bytes + overhead

    def load(self, sequence: int) -> None:
        """Restores the counters after the tables were filled from a snapshot. Raises ValueError."""
        self.sequence = sequence
        self.long_lived.load()
        try:
            self._update_due()
        except (struct.error, msgspec.MsgspecError, TypeError, LookupError) as error:
            raise ValueError(f"the queue of outcomes begins with an invalid entry: {error}") from error
        try:
            self._charge_all()
        except struct.error as error:
            raise ValueError(f"a client or one of its outcomes is invalid: {error}") from error

    def _charge_all(self) -> None:
        for key, row in _rows(self.plain):
            self._charge(key, _plain_bytes(key, row))
        by_session: Counter[int] = Counter()
        for position, row in _rows(self.outcomes):
            by_session[_OUTCOME_KEY.unpack(position)[0]] += _outcome_bytes(row)
        for client, header in _rows(self.clients):
            self._charge(client, _client_bytes(client) + by_session[_CLIENT.unpack(header)[0]])

    def _charge(self, key: bytes, growth_bytes: int) -> None:
        owner, separator, _ = key.partition(b"\0")
        if separator:
            name = owner.decode("latin-1")
            if held_bytes := self.held_bytes.pop(name, 0) + growth_bytes:
                self.held_bytes[name] = held_bytes

    def copy_counters(self, other: IdempotencyTable) -> None:
        """Takes the counters from `other`, whose tables must have been copied already."""
        self.sequence, self.due_ms = other.sequence, other.due_ms
        self.held_bytes = other.held_bytes.copy()
        self.long_lived.holdings = other.long_lived.holdings.copy()

    def lookup(self, key: bytes, fingerprint: Fingerprint) -> Known | Slot:
        """Returns the result if the command must not run, or else the `Slot` for `keep`. Changes nothing."""
        known = self._lookup_exact(key, fingerprint)
        if b"\0" in key and isinstance(known, Slot):
            _, _, without_owner = key.partition(b"\0")
            unowned = self._lookup_exact(without_owner, fingerprint)
            if isinstance(unowned, Known) and (unowned.replayed or _is_acknowledged(unowned.result)):
                return unowned
        return known

    def _lookup_exact(self, key: bytes, fingerprint: Fingerprint) -> Known | Slot:
        """Like `lookup`, without the fallback to an outcome that has no owner."""
        terms = terms_of(fingerprint)
        if terms.is_fenced and (stored := self.plain.get(_key_of_rejection(key, digest_of(fingerprint)))):
            return _replay(stored, fingerprint)
        if terms.ttl_ms:
            stored = self._row(key)
            return Slot(key) if stored is None else _replay(stored, fingerprint)
        if self.long_lived.holdings and (stored := self.long_lived.get(key)):
            return _replay(stored, fingerprint)
        if match := self._match_sequence(key):
            return self._lookup_in_sequence(match[1], int(match[2]), fingerprint)
        if stored := self.plain.get(key):
            return _replay(stored, fingerprint)
        if self.clients.count and (match := _NUMBERED_KEY.fullmatch(key)):  # from before the level rose
            known = self._lookup_in_sequence(match[1], int(match[2]), fingerprint)
            if isinstance(known, Known):
                return known
        return Slot(key)

    def _match_sequence(self, key: bytes) -> re.Match[bytes] | None:
        """Splits the key into its client and its number, if it is a sequence key at the current level."""
        return (_SEQUENCE_KEY if self._bounds.level >= WITH_NATURAL_KEYS else _NUMBERED_KEY).fullmatch(key)

    def _lookup_in_sequence(self, client: bytes, n: int, fingerprint: Fingerprint) -> Known | Slot:
        header = self.clients.get(client)
        if header is None:
            return Slot(client, n)
        session, highest, _, queued_ms = _CLIENT.unpack(header)
        if n > highest:
            return Slot(client, n, session, highest, queued_ms)
        lowest = highest - WINDOW + 1
        if n < lowest:
            return Known(IdempotencyExpired(lowest), replayed=False)
        if acknowledged := self._tombstone_from(session, n, highest):
            return Known(IdempotencyExpired(acknowledged + 1, is_acknowledged=True), replayed=False)
        stored = self.outcomes.get(_OUTCOME_KEY.pack(session, n))
        if stored is None:  # A later request of this client has overtaken it.
            return Slot(client, n, session, highest, queued_ms)
        return _replay(stored, fingerprint)

    def _tombstone_from(self, session: int, n: int, highest: int) -> int:
        """Returns the number of the tombstone that covers `n`, or 0 if there is none."""
        for number in range(n, highest + 1):
            if row := self.outcomes.get(_OUTCOME_KEY.pack(session, number)):
                return number if number - _RUN_LENGTHS.get(row, 0) < n else 0
        return 0

    def fingerprint(self, key: bytes) -> bytes | None:
        """Returns the fingerprint of the request whose outcome is stored under the key, if there is one."""
        stored = self._row(key)
        return None if stored is None else _outcome(stored).fingerprint

    def _row(self, key: bytes) -> bytes | None:
        if stored := self.long_lived.get(key) or self.plain.get(key):
            return stored
        match = _NUMBERED_KEY.fullmatch(key)
        if match is None:
            return None
        client, n = match.groups()
        header = self.clients.get(client)
        if header is None:
            return None
        session, *_ = _CLIENT.unpack(header)
        stored = self.outcomes.get(_OUTCOME_KEY.pack(session, int(n)))
        return None if stored in _RUN_LENGTHS else stored

    def results_with_references(self) -> Generator[list[Result], None, None]:
        """Yields the results that may refer to values in the backup store, in batches. The table may change
        in between. Close the generator after use."""
        tables = (self.plain, self.outcomes, self.long_lived.outcomes)
        with ExitStack() as stack:
            for view in [stack.enter_context(closing(table.view())) for table in tables]:
                while not view.is_over:
                    _, rows = view.read(_SCANNED_AT_ONCE, _SCANNED_BYTES_MAX)
                    if rows:
                        yield [_from_array(_outcome(row).result) for row in rows if _DIGEST_HEADER in row]

    def adds_outcome(self, keyed: Keyed) -> bool:
        """Whether the key needs more memory, and not just a place in the window of a known client."""
        match = self._match_sequence(keyed.key)
        return match is None or self.clients.get(match[1]) is None

    def released_bytes(self, keyed: Keyed) -> int:
        """Returns the size of the outcomes that can't be deleted until this write has run.

        Those are the ones that it acknowledges or pushes out of the window. If it is its client's oldest
        unacknowledged write, the later ones are waiting for it too."""
        slot = self.lookup(keyed.key, keyed.fingerprint)
        if isinstance(slot, Known) or slot.n is None or slot.session is None:
            return 0
        acknowledged = _acknowledged_by(keyed.fingerprint)
        last = slot.highest if acknowledged + 1 >= slot.n else max(acknowledged, slot.n - WINDOW, 0)
        return self._session_bytes(slot.session, last)

    def _session_bytes(self, session: int, last: int) -> int:
        rows = _rows(self.outcomes, _OUTCOME_KEY.pack(session, 0), _OUTCOME_KEY.pack(session, last + 1))
        return sum(_outcome_bytes(row) for _, row in rows)

    def lookup_and_touch(self, key: bytes, fingerprint: Fingerprint, now_ms: int) -> Known | Slot:
        """Like `lookup`, for a command from the log. Also records that its client is active."""
        known = self.lookup(key, fingerprint)
        if isinstance(known, Known):  # For a new outcome, `keep` does this.
            self._note_use(key, now_ms)
        return known

    def _note_use(self, key: bytes, now_ms: int) -> None:
        match = self._match_sequence(key)
        if match is None:
            return
        client, _ = match.groups()
        header = self.clients.get(client)
        if header is not None:  # otherwise the outcome has no owner
            session, highest, _, queued_ms = _CLIENT.unpack(header)
            self.clients.set(client, _CLIENT.pack(session, highest, now_ms, queued_ms))

    def keep(self, slot: Slot, fingerprint: Fingerprint, result: Result, now_ms: int) -> None:
        """Stores a command's outcome at the `slot` that `lookup_and_touch` has just returned."""
        digest, terms, stored = digest_of(fingerprint), terms_of(fingerprint), _to_array(result)
        if slot.n is not None:
            self._keep_in_sequence(slot, _encode((digest, stored)), _acknowledged_by(fingerprint), now_ms)
        elif terms.is_fenced and result.is_fenced_off:
            self._keep_plain(_key_of_rejection(slot.name, digest), _encode((now_ms, digest, stored)), now_ms)
        elif terms.ttl_ms:
            # A rejection by a limit (`is_shortage`) is kept only briefly. Otherwise, retries would be
            # rejected for days after the quota was raised.
            ttl_ms = KEEP_MS if result.is_shortage else min(max(terms.ttl_ms, KEEP_MS), TTL_MS_MAX)
            self.long_lived.add(slot.name, _encode((digest, stored)), now_ms + ttl_ms)
        else:
            self._keep_plain(slot.name, _encode((now_ms, digest, stored)), now_ms)

    def _keep_plain(self, key: bytes, row: bytes, now_ms: int) -> None:
        self.plain.set(key, row)
        self._enqueue(_PLAIN_TAG, key, now_ms)
        self._charge(key, _plain_bytes(key, row))

    def _keep_in_sequence(self, slot: Slot, row: bytes, acknowledged: int, now_ms: int) -> None:
        client, n, session, highest, queued_ms = astuple(slot)
        assert n is not None
        growth_bytes = _outcome_bytes(row)
        if session is None:
            session, highest, queued_ms = self.sequence, n, now_ms
            self._enqueue(_CLIENT_TAG, _CLIENT_TAG + client, now_ms)
            growth_bytes += _client_bytes(client)
        elif n > highest:  # The window moves up. However far `n` jumps, only the old window has outcomes.
            for passed in range(max(highest - WINDOW + 1, 1), min(n - WINDOW, highest) + 1):
                growth_bytes -= _outcome_bytes(self.outcomes.delete(_OUTCOME_KEY.pack(session, passed)))
            highest = n
        self.clients.set(client, _CLIENT.pack(session, highest, now_ms, queued_ms))
        self.outcomes.set(_OUTCOME_KEY.pack(session, n), row)
        if acknowledged:
            growth_bytes += self._acknowledge(session, min(acknowledged, n - 1), highest)
        self._charge(client, growth_bytes)

    def _acknowledge(self, session: int, last: int, highest: int) -> int:
        """Replaces the outcomes since the previous tombstone, up to `last`. Returns the change in memory."""
        below_window = max(highest - WINDOW, 0)
        if last <= below_window or self._tombstone_from(session, last, highest):
            return 0
        growth_bytes, end = 0, last
        runs: dict[int, int] = {}  # their lengths, by their last numbers
        for number in range(last, below_window, -1):
            row = self.outcomes.delete(_OUTCOME_KEY.pack(session, number))
            if row is None:
                end = number - 1
                continue
            growth_bytes -= _outcome_bytes(row)
            runs[end] = end - number + _RUN_LENGTHS.get(row, 1)
            if row in _RUN_LENGTHS:
                break
        for end, length in runs.items():
            tombstone = _TOMBSTONES[min(length, WINDOW)]
            self.outcomes.set(_OUTCOME_KEY.pack(session, end), tombstone)
            growth_bytes += _outcome_bytes(tombstone)
        return growth_bytes

    def expire(self, now_ms: int) -> None:
        """Expires a few entries at the head of the queue. Call this when `now_ms >= due_ms`."""
        for _ in range(STEPS_PER_COMMAND):
            if now_ms < self.due_ms:
                return
            self._step(now_ms)
            self._update_due()

    def _update_due(self) -> None:
        """Recomputes `due_ms` from the head of the queue."""
        head = self.queue.first_if_added_in_order()
        if head is None:
            self.due_ms = _NEVER
            return
        position, entry = head
        if position.endswith(_PLAIN_TAG):
            queued_ms, *_ = _decode(_queued_row(self.plain, entry))
            self.due_ms = queued_ms + KEEP_MS
        elif entry.startswith(_CLIENT_TAG):
            _, _, _, queued_ms = _CLIENT.unpack(_queued_row(self.clients, entry.removeprefix(_CLIENT_TAG)))
            self.due_ms = queued_ms + KEEP_MS
        else:
            self.due_ms = 0  # The outcomes of a forgotten client need not wait.

    def _step(self, now_ms: int) -> None:
        """Handles the head of the queue, which is due. It deletes at most one outcome."""
        head = self.queue.first_if_added_in_order()
        assert head is not None
        position, entry = head
        if position.endswith(_PLAIN_TAG):
            self._charge(entry, -_plain_bytes(entry, _queued_row(self.plain, entry)))
            self.plain.delete(entry)
            self.queue.delete(position)
        elif entry.startswith(_CLIENT_TAG):
            self._expire_client(position, entry.removeprefix(_CLIENT_TAG), now_ms)
        else:
            _, session, n, highest = _DROPPING.unpack(entry)
            self.outcomes.delete(_OUTCOME_KEY.pack(session, n))
            if n < highest:
                self.queue.set(position, _DROPPING.pack(_DROPPING_TAG, session, n + 1, highest))
            else:
                self.queue.delete(position)

    def _expire_client(self, position: bytes, client: bytes, now_ms: int) -> None:
        """Queues an active client again. An idle one is forgotten, and its entry then drops its outcomes."""
        session, highest, used_ms, _ = _CLIENT.unpack(_queued_row(self.clients, client))
        if now_ms < used_ms + KEEP_MS:
            self.queue.delete(position)
            self.clients.set(client, _CLIENT.pack(session, highest, used_ms, now_ms))
            self._enqueue(_CLIENT_TAG, _CLIENT_TAG + client, now_ms)
            return
        self.clients.delete(client)
        self._charge(client, -_client_bytes(client) - self._session_bytes(session, highest))
        lowest = max(highest - WINDOW + 1, 1)
        self.queue.set(position, _DROPPING.pack(_DROPPING_TAG, session, lowest, highest))

    def _enqueue(self, kind: bytes, entry: bytes, now_ms: int) -> None:
        self.queue.set(_QUEUE_KEY.pack(self.sequence, kind), entry)
        self.sequence += 1
        self.due_ms = min(self.due_ms, now_ms + KEEP_MS)


def _key_of_rejection(key: bytes, digest: bytes) -> bytes:
    """Clients' keys are printable, so none of them collides with this one."""
    return b"%b\1%b" % (key, digest.hex().encode())


def _is_acknowledged(result: Result) -> bool:
    return isinstance(result, IdempotencyExpired) and result.is_acknowledged


def _rows(table: Table, start: bytes = b"", end: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
    for block in table.blocks(start, end):
        yield from block.items()


def _plain_bytes(key: bytes, row: bytes) -> int:
    """Returns what a row and its queue entry add to `memory_bytes`, as the next two functions do."""
    return 2 * len(key) + len(row) + _QUEUE_KEY.size + _RECORD_OVERHEAD_BYTES


def _client_bytes(client: bytes) -> int:
    return 2 * len(client) + _CLIENT.size + _QUEUE_KEY.size + len(_CLIENT_TAG) + _RECORD_OVERHEAD_BYTES


def _outcome_bytes(row: bytes | None) -> int:
    return 0 if row is None else _OUTCOME_KEY.size + len(row) + _RECORD_OVERHEAD_BYTES


def _queued_row(table: Table, key: bytes) -> bytes:
    """Returns the row that an entry of the queue refers to. Only a damaged snapshot can lack it."""
    row = table.get(key)
    if row is None:
        raise KeyError(key)
    return row


def _outcome(row: bytes) -> _Outcome:
    """Decodes an outcome of any kind. They all end with the same two fields."""
    *_, fingerprint, result = _decode(row)
    return _Outcome(fingerprint, result)


def _replay(row: bytes, fingerprint: Fingerprint) -> Known:
    outcome = _outcome(row)
    if outcome.fingerprint != digest_of(fingerprint):
        return Known(IdempotencyMismatch(), replayed=False)
    return Known(_from_array(outcome.result), replayed=True)


def _to_array(result: Result) -> list[Any]:
    return [_tag_of(type(result)), *map(_plain, astuple(result))]


def _plain(field: Any) -> Any:
    """Converts one field of a result."""
    if field is None or isinstance(field, int):  # Most fields are, and the checks below are slow.
        return field
    if isinstance(field, tuple) or type(field) is Items:
        return list(map(_plain, field))
    if isinstance(field, Result):
        return _to_array(field)
    if isinstance(field, Item):
        known = (field.key, field.value, field.content_type)
        revisions = (field.create_revision, field.mod_revision, field.version)
        if field.reference is not None:
            return (*known, *revisions, field.lease, field.reference)
        return (*known, *revisions, field.lease) if field.lease else known + revisions
    return field


def _from_array(stored: Any) -> Any:
    """Reverses `_to_array`, for a result or for any of its fields."""
    match stored:
        case [str(tag), *fields]:
            return _kind_of(tag)(*map(_from_array, fields))
        case [bytes(), *_, list(reference)]:
            return replace(Item(*stored[:-1]), reference=Reference(*reference))
        case [bytes(), *_]:
            return Item(*stored)
        case [*several]:
            return tuple(map(_from_array, several))
        case _:
            return stored


@cache
def _tag_of(kind: type[Result]) -> str:
    tag = kind.__struct_config__.tag
    assert isinstance(tag, str), f"{kind.__name__} has no tag, so it can't be stored"
    return tag


@cache
def _kind_of(tag: str) -> type[Result]:
    kinds = [*Result.__subclasses__(), *Rejected.__subclasses__()]
    (match,) = (kind for kind in kinds if kind.__struct_config__.tag == tag)
    return match
