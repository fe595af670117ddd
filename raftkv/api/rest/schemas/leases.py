"""The responses about leases and locks."""

from typing import Annotated, NotRequired, TypedDict

from raftkv.api.rest.schemas.fields import (
    AtRevision,
    Base64,
    Count,
    Cursor,
    Revision,
    doc,
    example,
)

LeaseId = Annotated[str, example("6d2f10000")]
TtlMs = Annotated[Count, doc("Time after which the lease expires unless it is renewed.", 30_000)]


class LeaseRenewed(TypedDict):
    """`claimed` answers `Raftkv-Lock-Name` and `Raftkv-Lock-Token`, if the caller may write that lock."""

    ttl_ms: TtlMs
    claimed: NotRequired[Annotated[bool, doc("Whether the lock's key still exists and has a lease.", True)]]


class LeaseGranted(TypedDict):
    id: LeaseId
    ttl_ms: TtlMs


class Lease(LeaseGranted):
    expires_in_ms: Annotated[Count, doc("The remaining time to live.", 21_400)]
    keys_total: Annotated[Count, doc("The number of attached keys.")]


class LeaseWithKeys(Lease):
    """`keys` has only those that the caller may read."""

    keys: Annotated[list[str], example(["jobs/6d2f10000"])]
    keys_base64: NotRequired[Annotated[list[Base64], doc("The keys that are not UTF-8.")]]


class LeasePage(TypedDict):
    leases: list[Lease]
    next_cursor: Cursor


class LeaseRevoked(AtRevision):
    deleted: Annotated[Count, doc("The number of keys that were attached.")]


class LockAcquired(TypedDict):
    """The caller holds the lock while it keeps `lease` alive."""

    token: Annotated[Count, doc("The fencing token.", 57)]
    lease: LeaseId
    ttl_ms: TtlMs


class Claim(TypedDict):
    """One client's place in the queue of a lock. `token` is its fencing token."""

    token: Revision | None
    value: Annotated[str | None, example("worker-7")]
    lease: LeaseId | None


class Lock(Claim):
    """The holder's claim, with null fields if the lock is free, and the claims that wait for it."""

    waiting: Annotated[list[Claim], example([])]


class ListedLock(Lock):
    """`waiting` has the first 100 waiters. A `value` of more than 4 KiB is null."""

    name: NotRequired[Annotated[str, example("jobs")]]
    name_base64: NotRequired[Base64]
    waiters: Annotated[Count, doc("The total number of waiters.", 0)]


class LockPage(AtRevision):
    locks: list[ListedLock]
    next_cursor: Cursor


class LockReleased(AtRevision):
    """`released` is false if the token no longer held the lock."""

    released: Annotated[bool, example(True)]
