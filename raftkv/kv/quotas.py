"""Quotas: limits on the keys and bytes under a prefix, and on the leases and watches of a token.

    "p" | prefix       -> msgpack of `PrefixQuota`: an array of its fields
    "t" | token's id   -> msgpack of `TokenQuota`, the same
    "a" | prefix, in hexadecimal   -> msgpack of the `Allowance` of its queues, while that is in use

A write is checked when it is applied, so all members agree, and no race exceeds a quota. It is rejected only
if it increases a number that then is above its limit. So a prefix that is above a lowered quota can still
shrink. A transaction counts by its net effect. Prefixes may nest, and a key counts towards all of its quotas.

Only the limits are stored. What a prefix uses is counted when it gets a quota or a snapshot is loaded, and
kept up to date from then on. Without quotas the table is empty, so it adds nothing to a snapshot or to the
state hash. `leases.py` counts a token's leases, and each node counts its own watches.

The prefixes cut the keys into *segments*, so one bisection finds all quotas of a key:

    bounds      ""    "a/"    "a/x/"        "a/x0"    "a0"
    accounts    ()    (a/,)   (a/, a/x/)    (a/,)     ()
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final, Literal

import msgspec

from raftkv.errors import OverQuota
from raftkv.kv.history.changes import DELETED, Changed, Changes, DeletedRun
from raftkv.kv.prefixes import prefix_end
from raftkv.kv.queue_allowance import UNUSED, Allowance
from raftkv.kv.record import HEAD_BYTES, Key, Record, value_growth, value_length
from raftkv.kv.table import Table
from raftkv.kv.usage import Usage, usage_of, usage_of_block, usage_within
from raftkv.model import Rejected, Unsigned

PREFIX_QUOTAS_MAX: Final = 2_000  # a constant, because all replicas must enforce the same limit

_PREFIX: Final = b"p"
_TOKEN: Final = b"t"
_ALLOWANCE: Final = b"a"

Resource = Literal["bytes", "keys", "leases", "watches"]
_Growth = tuple[int, int]  # in keys and in bytes. Every write makes one, and a `Usage` would cost more.

_REMEDIES: Final[dict[Resource, str]] = {
    "bytes": "delete or shrink values",
    "keys": "delete keys",
    "leases": "revoke leases or let them expire",
    "watches": "close watches on this node",
}


class PrefixQuota(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """None is no limit, and 0 permits nothing. `bytes` counts the lengths of keys and values."""

    bytes: Unsigned | None = None
    keys: Unsigned | None = None


class TokenQuota(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """None is no limit, and 0 permits nothing. `leases` is for the cluster, and `watches` for each node."""

    leases: Unsigned | None = None
    watches: Unsigned | None = None


NO_TOKEN_QUOTA: Final = TokenQuota()


class BeyondQuota(Rejected, frozen=True, gc=False, tag="q!"):
    """The `owner`, a prefix or a token's id, would have had `size` of the resource."""

    owner: Key | str
    resource: Resource
    limit: int
    size: int

    @property
    def is_shortage(self) -> bool:
        return True

    def error(self) -> OverQuota:
        owner, resource = self.owner, self.resource
        if isinstance(owner, str):
            name = f"token {owner}"
        else:
            name = f"prefix '{owner.decode(errors='backslashreplace')}'"
        return OverQuota(
            f"the {name} would have {self.size} {resource}, and its quota is {self.limit}: "
            f"{_REMEDIES[resource]}, or ask an administrator to raise it with `raftkv quota set`",
            quota=f"{resource} of {name}",
            limit=self.limit,
            size=self.size,
        )


class WriteRejected(Exception):
    """`Machine.write` has changed nothing. It raises, so that no operation can overlook the rejection and
    report a success. `KeyWrite.apply` makes it the result."""

    def __init__(self, result: BeyondQuota) -> None:
        self.result = result


@dataclass(slots=True, eq=False)
class Account:
    """A prefix with a quota, and what it uses."""

    prefix: Key
    quota: PrefixQuota
    used: Usage

    def add(self, keys: int, size: int) -> None:
        self.used.keys += keys
        self.used.bytes += size

    def rejection(self, keys: int, size: int) -> BeyondQuota | None:
        """Returns why the prefix may not grow by these numbers, either of which may be negative."""
        quota, used = self.quota, self.used
        if quota.keys is not None and keys > 0 and used.keys + keys > quota.keys:
            return BeyondQuota(self.prefix, "keys", quota.keys, used.keys + keys)
        if quota.bytes is not None and size > 0 and used.bytes + size > quota.bytes:
            return BeyondQuota(self.prefix, "bytes", quota.bytes, used.bytes + size)
        return None


_SegmentGrowth = tuple[tuple[Account, ...], _Growth]


class QuotaTable:
    """All quotas. `accounts`, `tokens` and `allowances` are the decoded rows of `table`, and read only."""

    __slots__ = ("_segments", "accounts", "allowances", "bounds", "table", "tokens")

    def __init__(self, changes: list[bytes] | None = None) -> None:
        self.table = Table(changes)
        self.accounts: dict[Key, Account] = {}  # by prefix
        self.tokens: dict[str, TokenQuota] = {}  # by id
        self.allowances: dict[Key, Allowance] = {}  # by prefix
        self.bounds: list[Key] = [b""]  # the lowest key of each segment
        self._segments: list[tuple[Account, ...]] = [()]  # the accounts of each, the outermost first

    def of_token(self, token_id: str) -> TokenQuota:
        return self.tokens.get(token_id, NO_TOKEN_QUOTA)

    def accounts_of(self, key: Key) -> tuple[Account, ...]:
        return self._segments[bisect_right(self.bounds, key) - 1]

    def rejection(self, key: Key, old: Record | None, value_bytes: int) -> BeyondQuota | None:
        """Returns why a value of this length could not be written now. It counts nothing."""
        keys, size = (1, len(key) + value_bytes) if old is None else (0, value_bytes - value_length(old))
        return next(filter(None, (account.rejection(keys, size) for account in self.accounts_of(key))), None)

    def charge(self, key: Key, old: Record | None, new: Record) -> BeyondQuota | None:
        """Counts a write, or rejects it and counts nothing. A deletion, whose `new` is `DELETED`, is never
        rejected. This runs for every put, where each call of a function costs half a percent. It therefore
        inlines `accounts_of` and `growth_of`, and has a fast path for a key with only one quota.
        """
        accounts = self._segments[bisect_right(self.bounds, key) - 1]
        if not accounts:
            return None
        if old is None:
            keys, size = 1, len(key) + value_length(new)
        elif len(new) >= HEAD_BYTES:
            keys, size = 0, value_growth(old, new)
            if not size:
                return None
        else:
            keys, size = growth_of(key, old, new)
        if len(accounts) == 1:
            (account,) = accounts
            quota, used = account.quota, account.used
            keys_after, bytes_after = used.keys + keys, used.bytes + size
            if (quota.keys is None or keys_after <= quota.keys) and (
                quota.bytes is None or bytes_after <= quota.bytes
            ):
                used.keys, used.bytes = keys_after, bytes_after
                return None
        return _charge(accounts, (keys, size))

    def charge_all(self, changes: Changes) -> BeyondQuota | None:
        """Like `charge`, for the net effect of a transaction. Most stay within one segment, which saves the
        sums for each account."""
        if changes.runs or not changes.singles or self.allowances:
            return self._charge_across_segments(changes)
        bounds, (_, first, _, _) = self.bounds, changes.singles[0]
        following = bisect_right(bounds, first)
        keys = size = 0
        for _, key, old, new in changes.singles:
            if key < bounds[following - 1] or (following < len(bounds) and key >= bounds[following]):
                return self._charge_across_segments(changes)
            more_keys, more_size = growth_of(key, old, new)
            keys += more_keys
            size += more_size
        return _charge(self._segments[following - 1], (keys, size))

    def _charge_across_segments(self, changes: Changes) -> BeyondQuota | None:
        growths = self._growths(changes.singles)
        for _, run in changes.runs:
            growths += self._shrinkage(run)
        rejected = _first_rejection(growths + self._repayments(changes) if self.allowances else growths)
        if rejected is None:
            _add(growths)
        return rejected

    def _growths(self, changes: Iterable[Changed]) -> list[_SegmentGrowth]:
        return [(self.accounts_of(key), growth_of(key, old, new)) for _, key, old, new in changes]

    def _repayments(self, changes: Changes) -> list[_SegmentGrowth]:
        """Returns growths that cancel out the space freed from borrowed keys, so that the transaction's other
        writes can't use that space."""
        freed = [(at, key, old, new) for at, key, old, new in changes.singles if self.is_borrowed(key, old)]
        for _, run in changes.runs:
            lenders = (
                each for prefix, each in self.allowances.items() if run.overlaps(prefix, prefix_end(prefix))
            )
            candidates = {key for allowance in lenders for key in allowance.borrowed}
            for block in run.blocks if candidates else ():
                deleted = [
                    key for key in sorted(candidates & block.keys()) if self.is_borrowed(key, block[key])
                ]
                freed += [(run.revision, key, block[key], DELETED) for key in deleted]
        return [(accounts, (-keys, max(0, -size))) for accounts, (keys, size) in self._growths(freed)]

    def rejection_of_all(self, changes: Iterable[Changed]) -> BeyondQuota | None:
        """Returns why the net effect of these changes would not fit. It counts nothing."""
        return _first_rejection(self._growths(changes)) if self.accounts else None

    def charge_unchecked(self, changes: Iterable[Changed]) -> None:
        if self.accounts:
            _add(self._growths(changes))

    def release_run(self, run: DeletedRun) -> None:
        _add(self._shrinkage(run))

    def allowance_of(self, queue: bytes) -> tuple[Key, Allowance]:
        """Returns the innermost prefix with a quota that contains the queue, or else the empty prefix, and
        the allowance of that prefix."""
        accounts = self.accounts_of(queue + b"/")
        prefix = accounts[-1].prefix if accounts else b""
        return prefix, self.allowances.get(prefix, UNUSED)

    def is_borrowed(self, key: Key, stored: Record | None) -> bool:
        prefixes = (b"", *[account.prefix for account in self.accounts_of(key)])
        return any(self.allowances.get(prefix, UNUSED).has_lent(key, stored) for prefix in prefixes)

    def set_allowance(self, prefix: Key, allowance: Allowance) -> None:
        name = _ALLOWANCE + prefix.hex().encode()
        if allowance == UNUSED:
            self.table.delete(name)
            self.allowances.pop(prefix, None)
        elif allowance != self.allowances.get(prefix):
            self.table.set(name, msgspec.msgpack.encode(allowance))
            self.allowances[prefix] = allowance

    def _shrinkage(self, run: DeletedRun) -> Iterator[_SegmentGrowth]:
        """Yields the accounts of each segment that the run has keys in, and their negative growth."""
        bounds = self.bounds
        following = bisect_right(bounds, run.start)
        if following == len(bounds) or not run.overlaps(bounds[following], None):  # It needs no sorting.
            if accounts := self._segments[following - 1]:
                yield accounts, (-run.count, -sum(usage_of_block(block).bytes for block in run.blocks))
            return
        keys, begin = run.keys, 0
        while begin < len(keys):
            following = bisect_right(bounds, keys[begin])
            end = bisect_left(keys, bounds[following], begin) if following < len(bounds) else len(keys)
            if accounts := self._segments[following - 1]:
                freed = usage_of(keys[begin:end], run.olds[begin:end])
                yield accounts, (-freed.keys, -freed.bytes)
            begin = end

    def set_prefix(self, prefix: Key, quota: PrefixQuota, items: Table) -> None:
        """If the prefix had no quota, this measures all its blocks."""
        self.table.set(_PREFIX + prefix, msgspec.msgpack.encode(quota))
        if prefix in self.accounts:
            self.accounts[prefix].quota = quota
        else:
            self._open(Account(prefix, quota, usage_within(items, prefix, prefix_end(prefix))))

    def delete_prefix(self, prefix: Key) -> None:
        """The prefix must have a quota."""
        self.table.delete(_PREFIX + prefix)
        self.set_allowance(prefix, UNUSED)
        account, segments = self.accounts.pop(prefix), self._segments
        span = self._span(prefix)
        for at in span:
            segments[at] = tuple(other for other in segments[at] if other is not account)
        for at in (span.stop, span.start):
            if 0 < at < len(segments) and segments[at] == segments[at - 1]:  # No other prefix has this bound.
                del self.bounds[at], segments[at]

    def set_token(self, token_id: str, quota: TokenQuota) -> None:
        self.table.set(_TOKEN + token_id.encode(), msgspec.msgpack.encode(quota))
        self.tokens[token_id] = quota

    def delete_token(self, token_id: str) -> None:
        """Does nothing if the token has no quota."""
        self.table.delete(_TOKEN + token_id.encode())
        self.tokens.pop(token_id, None)

    def _open(self, account: Account) -> None:
        self.accounts[account.prefix] = account
        for at in self._span(account.prefix):
            # A fixed order makes a rejection name the same quota on every member, however it got its state.
            accounts = sorted((*self._segments[at], account), key=lambda each: each.prefix)
            self._segments[at] = tuple(accounts)

    def _span(self, prefix: Key) -> range:
        """Returns the segments that make up the prefix. It first splits those that reach beyond it."""
        first, end = self._split_at(prefix), prefix_end(prefix)
        return range(first, len(self.bounds) if end is None else self._split_at(end))

    def _split_at(self, bound: Key) -> int:
        """Returns the segment that begins at `bound`."""
        at = bisect_left(self.bounds, bound)
        if self.bounds[at : at + 1] != [bound]:
            self.bounds.insert(at, bound)
            self._segments.insert(at, self._segments[at - 1])
        return at

    def load(self, items: Table) -> None:
        """Decodes the table after it was filled, and counts the keys of each segment once. Raises ValueError
        if a row is invalid."""
        names, rows, _ = self.table.read(b"", None, self.table.count)
        try:
            for name, row in zip(names, rows, strict=True):
                if name.startswith(_PREFIX):
                    self._open(Account(name[1:], msgspec.msgpack.decode(row, type=PrefixQuota), Usage()))
                elif name.startswith(_ALLOWANCE):
                    self.allowances[bytes.fromhex(name[1:].decode())] = msgspec.msgpack.decode(
                        row, type=Allowance
                    )
                else:
                    self.tokens[name[1:].decode()] = msgspec.msgpack.decode(row, type=TokenQuota)
        except msgspec.MsgspecError as error:
            raise ValueError(f"a quota can't be read: {error}") from error
        ends = [*self.bounds[1:], None]
        for start, end, accounts in zip(self.bounds, ends, self._segments, strict=True):
            if accounts:
                used = usage_within(items, start, end)
                for account in accounts:
                    account.used.add(used)

    def copy_derived(self, other: QuotaTable) -> None:
        """Copies the decoded rows and the usage from `other`, whose `table` must have been copied already."""
        self.tokens = dict(other.tokens)
        self.allowances = dict(other.allowances)
        for account in other.accounts.values():
            self._open(Account(account.prefix, account.quota, replace(account.used)))


def _first_rejection(growths: list[_SegmentGrowth]) -> BeyondQuota | None:
    totals: dict[Account, _Growth] = {}
    for accounts, (keys, size) in growths:
        for account in accounts:
            keys_before, size_before = totals.get(account, (0, 0))
            totals[account] = keys_before + keys, size_before + size
    for account, (keys, size) in totals.items():
        if (rejected := account.rejection(keys, size)) is not None:
            return rejected
    return None


def _add(growths: Iterable[_SegmentGrowth]) -> None:
    for accounts, (keys, size) in growths:
        for account in accounts:
            account.add(keys, size)


def _charge(accounts: tuple[Account, ...], growth: _Growth) -> BeyondQuota | None:
    """Counts the growth in all of the accounts, or in none."""
    keys, size = growth
    if size > 0 or keys > 0:
        for account in accounts:
            if (rejected := account.rejection(keys, size)) is not None:
                return rejected
    for account in accounts:
        used = account.used  # `Account.add` would cost every transaction a call.
        used.keys += keys
        used.bytes += size
    return None


def growth_of(key: Key, old: Record | None, new: Record) -> _Growth:
    """`new` may be the mark of a deletion, which is shorter than any record."""
    if old is None:
        return 1, len(key) + value_length(new)
    if len(new) < HEAD_BYTES:
        return -1, -len(key) - value_length(old)
    return 0, value_growth(old, new)
