"""The results of the client's calls, and how an HTTP response becomes a result or an error. PURE.

A response need not come from a node: the address may be wrong, or a proxy may respond in the node's place. So
a success that lacks a required field raises NotARaftkv, and a failure in another format is judged by its
status alone.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import msgspec

from raftkv.client.encoding import Json, key_of, value_of
from raftkv.client.errors import (
    BadRequest,
    ClientError,
    Compacted,
    LockHeld,
    LockLost,
    NotARaftkv,
    NotFound,
    OutcomeUnknown,
    PreconditionFailed,
    Problem,
    QueueEmpty,  # noqa: F401 (pickles of 0.3.0 look for every error in this module)
    StreamCut,  # noqa: F401 (for pickles too)
    Unavailable,
    not_a_raftkv,
)
from raftkv.errors import Outcome

if TYPE_CHECKING:
    from aiohttp import ClientResponse

_QUOTED_BYTES_MAX: Final = 200  # of another server's response, in an error message
_ERROR_BY_CODE: Final = {"compacted": Compacted, "lock_held": LockHeld, "lock_lost": LockLost}
_NOT_FOUND_CODES: Final = frozenset(
    {
        "key_not_found",
        "lease_not_found",
        "token_not_found",
        "role_not_found",
        "snapshot_missing",
        "no_such_member",
        "no_such_operation",
    }
)


@dataclass(frozen=True, slots=True)
class Value:
    """The value of a key. `revision` is that of its last write, for use as `if_revision`. `age_ms` bounds the
    age of a cached value, and is 0 if the value came from a node."""

    value: bytes
    content_type: str
    revision: int
    age_ms: float = 0.0


@dataclass(frozen=True, slots=True)
class Item:
    """A key with its value, revisions and version. `lease` is the id of the lease that the key is attached
    to, if any.

    `value` is None in a keys-only listing, and for a large value, which `Client.open` reads. Only a large
    value has a `size` in bytes and a `sha256` in hexadecimal.

    Keys written through etcd's API may be arbitrary bytes. In `key`, bytes that are not UTF-8 appear as
    surrogates, as in Python's file names. Every method accepts such a key, and
    `key.encode(errors="surrogateescape")` returns its bytes.
    """

    key: str
    value: bytes | None
    content_type: str
    create_revision: int
    mod_revision: int
    version: int
    lease: str | None = None
    size: int | None = None
    sha256: str | None = None

    @property
    def is_large(self) -> bool:
        return self.sha256 is not None


@dataclass(frozen=True, slots=True)
class Written:
    """The result of `put`. `replayed` means that an earlier attempt with this idempotency key was applied."""

    revision: int
    created: bool
    previous: Item | None = None
    replayed: bool = False


@dataclass(frozen=True, slots=True)
class Deleted:
    """The result of `delete` and `delete_prefix`. `deleted` counts keys; `more` says that some are left."""

    revision: int
    deleted: int
    more: bool = False
    previous: Item | None = None
    replayed: bool = False


@dataclass(frozen=True, slots=True)
class Appended:
    """The result of `append`. `length` is that of the whole value, in bytes."""

    revision: int
    length: int
    replayed: bool = False


@dataclass(frozen=True, slots=True)
class Incremented:
    """The result of `incr`. `value` is the new number."""

    revision: int
    value: int
    replayed: bool = False


@dataclass(frozen=True, slots=True)
class TransactionResult:
    """The result of `txn`. `succeeded` is true if all comparisons held. `responses` has one dict for each
    operation that ran, in the format of `POST /v1/txn` but with values as bytes, or None if a `get` found no
    key."""

    succeeded: bool
    revision: int
    responses: tuple[Any, ...]
    replayed: bool = False


@dataclass(frozen=True, slots=True)
class Response:
    """An HTTP response. The names in `headers` are in lower case. A large value is not in `body`: the
    receiver must read or close `stream`."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    stream: ClientResponse | None = None

    def json(self) -> Json:
        """Parses the body. Raises NotARaftkv unless it is a JSON object."""
        try:
            document = msgspec.json.decode(self.body)
        except msgspec.MsgspecError as error:
            raise not_a_raftkv(f"status {self.status} with a body that is not JSON: {error}") from None
        if not isinstance(document, dict):
            raise not_a_raftkv(f"status {self.status} with a JSON {type(document).__name__}, not an object")
        return document

    @property
    def replayed(self) -> bool:
        """Whether this is the stored response to an earlier attempt with the same idempotency key."""
        return self.headers.get("raftkv-replayed") == "true"


def problem_of(response: Response, *, write: bool) -> Problem:
    """Parses an error response. One that isn't problem+json came from a proxy: a 4xx status means that the
    proxy rejected the request, while after a 5xx status a node behind it may have applied the write."""
    document: Json = {}
    if response.headers.get("content-type", "").startswith("application/problem+json"):
        with suppress(NotARaftkv):
            document = response.json()
    if not document:
        document = {"detail": _describe_foreign_response(response)}
    is_server_error = response.status >= 500
    outcome = document.get("outcome")
    default: Outcome = "unknown" if is_server_error and write else "not_applied"
    return Problem(
        status=response.status,
        code=str(document.get("code", f"http_{response.status}")),
        detail=str(document.get("detail", "")),
        outcome=outcome if outcome in ("not_applied", "unknown") else default,
        retryable=bool(document.get("retryable", is_server_error)),
        settled=document.get("settled") is True,
        request_id=str(document.get("request_id", response.headers.get("request-id", ""))),
        fields=document,
    )


def _describe_foreign_response(response: Response) -> str:
    """Describes a response from another server, to reveal a wrong address. HTML bodies are left out."""
    description = f"status {response.status} from a proxy or another server, not from a raftkv node"
    text = response.body[:_QUOTED_BYTES_MAX].decode(errors="replace").strip()
    return description if not text or text.startswith("<") else f"{description}: {text}"


def error_of(problem: Problem, headers: Mapping[str, str]) -> ClientError:
    """Returns the error to raise. An unknown outcome takes precedence over the code, because a caller must
    never mistake a write that may have been applied for a rejected one."""
    if problem.outcome == "unknown":
        return OutcomeUnknown(problem)
    if problem.code in _ERROR_BY_CODE:
        return _ERROR_BY_CODE[problem.code](problem)
    if problem.code in _NOT_FOUND_CODES:
        return NotFound(problem, store_revision_of(headers))
    if problem.code == "precondition_failed":
        return PreconditionFailed(problem, problem.fields.get("current", revision_of(headers)))
    if problem.retryable or problem.status >= 500 or problem.status == 429:
        return Unavailable(problem)
    return BadRequest(problem)


def revision_of(headers: Mapping[str, str]) -> int | None:
    """Returns the revision in the ETag header, or None."""
    tag = headers.get("etag", "").strip('"')
    return int(tag) if tag.isascii() and tag.isdigit() else None


def store_revision_of(headers: Mapping[str, str]) -> int:
    """Returns the store's revision when the node responded, or 0 if the header is missing."""
    text = headers.get("raftkv-revision", "")
    return int(text) if text.isascii() and text.isdigit() else 0


def integer_of(document: Json, name: str) -> int:
    """Returns a required field of a response. Raises NotARaftkv if it is missing."""
    value = document.get(name)
    if not isinstance(value, int):
        raise not_a_raftkv(f"a response without an integer {name}")
    return value


def item_of(document: Mapping[str, Any]) -> Item:
    """Parses an item's JSON envelope."""
    try:
        return Item(
            key=key_of(document),
            value=value_of(document),
            content_type=document.get("content_type", ""),
            create_revision=document["create_revision"],
            mod_revision=document["mod_revision"],
            version=document["version"],
            lease=document.get("lease"),
            size=document.get("size"),
            sha256=document.get("sha256"),
        )
    except KeyError as error:
        raise not_a_raftkv(f"an item without {error}") from None
