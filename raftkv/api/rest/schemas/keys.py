"""The responses about keys, transactions and the history."""

from typing import Annotated, Any, Literal, NotRequired, TypedDict

from raftkv.api.rest.schemas.fields import (
    AtRevision,
    Base64,
    Count,
    Cursor,
    Revision,
    Time,
    doc,
    example,
)


class _KeyValue(TypedDict, total=False):
    key: Annotated[str, doc("The key, if it is UTF-8.", "hello")]
    key_base64: Annotated[Base64, doc("The key, if it is not UTF-8.")]
    value: Annotated[str, doc("The value, if it is UTF-8.", "world")]
    base64: Annotated[Base64, doc("The value, if it is not UTF-8.")]
    size: Annotated[Count, doc("The length of a large value, which is not included.")]
    sha256: Annotated[str, doc("The digest of a large value, in hexadecimal.")]
    lease: Annotated[str, doc("The lease that the key is attached to, if any.")]
    expires_in_ms: Annotated[Count, doc("Remaining TTL of the lease, if known to this node.")]


class Item(_KeyValue):
    """A key, and usually its value. `version` counts the writes since its creation."""

    content_type: Annotated[str, example("text/plain")]
    create_revision: Revision
    mod_revision: Revision
    version: Count


class _Replaced(AtRevision):
    prev: NotRequired[
        Annotated[Item | None, doc("The previous item, if ?prev=true. Null if the key did not exist.")]
    ]


class Written(_Replaced):
    """The result of a put. `revision` is the key's new mod_revision."""

    size: NotRequired[Annotated[Count, doc("The length of a large value, in bytes.")]]
    sha256: NotRequired[Annotated[str, doc("The digest of a large value, in hexadecimal.")]]


class Deleted(_Replaced):
    """The result of a delete. `deleted` is 0 if the key did not exist."""

    deleted: Count


class RangeDeleted(AtRevision):
    deleted: Count
    more: Annotated[bool, doc("Whether keys remain, because the limit was reached.")]


class KeyPage(AtRevision):
    """One page of a list, in key order, as of `revision`. With a glob, even an empty page may have a next."""

    items: list[Item]
    next_cursor: Cursor
    prefixes: NotRequired[Annotated[list[str], doc("The common prefixes, with ?delimiter=.")]]
    prefixes_base64: NotRequired[Annotated[list[Base64], doc("The common prefixes that are not UTF-8.")]]


class TransactionResult(AtRevision):
    succeeded: Annotated[bool, doc("Whether all comparisons were true.", True)]
    responses: Annotated[
        list[dict[str, Any] | None],
        doc(
            "The response to each operation, in order. It is null for a get of a missing key.",
            [{"revision": 57}, {"revision": 57, "deleted": 1}],
        ),
    ]


class PastChange(AtRevision, _KeyValue):
    """A put has the fields of an item, and a delete has a cause."""

    time: Time
    type: Annotated[Literal["put", "delete"], example("put")]
    cause: NotRequired[Literal["deleted", "expired"]]
    content_type: NotRequired[Annotated[str, example("text/plain")]]
    create_revision: NotRequired[Revision]
    mod_revision: NotRequired[Revision]
    version: NotRequired[Annotated[Count, example(1)]]
    previous: NotRequired[
        Annotated[Item | None, doc("The previous item, if ?previous=true. Null if the key did not exist.")]
    ]


class Compacted(TypedDict):
    """Revisions before `oldest_revision` can no longer be read or watched."""

    oldest_revision: Annotated[Count, example(40)]


class History(AtRevision, Compacted):
    """The latest changes, newest first."""

    changes: list[PastChange]
    truncated: NotRequired[
        Annotated[
            bool, doc("Only with `after`: whether a limit was reached, so older changes may be missing.")
        ]
    ]
