"""The client's results and errors. PURE.

Each error has an `outcome`: `not_applied` if the write was not applied and never will be, `unknown` if it may
have been or may still be.
"""

from __future__ import annotations

import base64
import binascii
import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import wraps
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from raftkv.errors import Outcome, reduce_error
from raftkv.model import key_fields

if TYPE_CHECKING:
    from aiohttp import ClientResponse

_T = TypeVar("_T")
Json = dict[str, Any]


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


def _accept_legacy_argument_order(cls: type[_T]) -> type[_T]:
    """Accepts positional arguments in the second release's order too: `settled` before `request_id`."""
    construct = cls.__init__

    @wraps(construct)
    def init(self: _T, *args: Any, **kwargs: Any) -> None:
        if len(args) > 5 and isinstance(args[5], bool):
            args, kwargs["settled"] = (*args[:5], *args[6:]), args[5]
        construct(self, *args, **kwargs)

    cls.__init__ = init  # type: ignore[method-assign,assignment]  # wraps the generated method
    return cls


@_accept_legacy_argument_order
@dataclass(frozen=True, slots=True)
class Problem:
    """Why a request failed: a node's `application/problem+json`, or the client's own description if there was
    no response (`status` 0). If `settled`, the outcome holds for every attempt with this idempotency key."""

    status: int
    code: str
    detail: str
    outcome: Outcome
    retryable: bool
    request_id: str = ""
    fields: Mapping[str, Any] = field(default_factory=dict)
    settled: bool = False


class ClientError(Exception):
    """The base class of all request errors."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(f"{problem.code}: {problem.detail}" if problem.detail else problem.code)
        self.problem = problem

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_error(self)

    @property
    def outcome(self) -> Outcome:
        return self.problem.outcome


class NotFound(ClientError):
    """The key, lease, token, role, snapshot or member doesn't exist. `revision` is that of the store at the
    time, or 0 if the response didn't say."""

    def __init__(self, problem: Problem, revision: int = 0) -> None:
        super().__init__(problem)
        self.revision = revision


class PreconditionFailed(ClientError):
    """The condition of a write was false. `current` is the key's revision: 0 if it doesn't exist, None if the
    response didn't say."""

    def __init__(self, problem: Problem, current: int | None) -> None:
        super().__init__(problem)
        self.current = current


class Compacted(ClientError):
    """The requested revision has been compacted. Read the current state, and continue from there."""


class LockHeld(ClientError):
    """The wait timed out while another client held the lock."""


class LockLost(ClientError):
    """This client no longer holds the lock."""


class QueueEmpty(ClientError, TimeoutError):
    """No job became ready within the timeout of `take`. The cluster did respond."""


class BadRequest(ClientError):
    """The request is invalid, for example malformed, too large or forbidden. A retry would fail too."""


class Unavailable(ClientError):
    """No node accepted the request before the deadline. If it was a write, it was not applied."""


class OutcomeUnknown(ClientError):
    """The write may have been applied, or may still be. Read the key before you write again."""


class StreamCut(ClientError):
    """An export, a batch or a download ended early, or its checksum is wrong."""


class NotARaftkv(ClientError):
    """The server at this URL is not a raftkv node."""


@dataclass(frozen=True, slots=True)
class Response:
    """An HTTP response. The names in `headers` are in lower case. A large value is not in `body`: the
    receiver must read or close `stream`."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    stream: ClientResponse | None = None

    def json(self) -> Json:
        try:
            document = msgspec.json.decode(self.body)
        except msgspec.MsgspecError as error:
            raise not_a_raftkv(f"status {self.status} with a body that is not JSON: {error}") from None
        if not isinstance(document, dict):
            raise not_a_raftkv(f"status {self.status} with a JSON {type(document).__name__}, not an object")
        return document

    @property
    def replayed(self) -> bool:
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
    ambiguous = response.status >= 500
    outcome = document.get("outcome")
    default: Outcome = "unknown" if ambiguous and write else "not_applied"
    return Problem(
        status=response.status,
        code=str(document.get("code", f"http_{response.status}")),
        detail=str(document.get("detail", "")),
        outcome=outcome if outcome in ("not_applied", "unknown") else default,
        retryable=bool(document.get("retryable", ambiguous)),
        settled=document.get("settled") is True,
        request_id=str(document.get("request_id", response.headers.get("request-id", ""))),
        fields=document,
    )


def _describe_foreign_response(response: Response) -> str:
    """Describes a response from another server, to reveal a wrong address. HTML bodies are left out."""
    description = f"status {response.status} from a proxy or another server, not from a raftkv node"
    text = response.body[:200].decode(errors="replace").strip()
    return description if not text or text.startswith("<") else f"{description}: {text}"


_BY_CODE = {"compacted": Compacted, "lock_held": LockHeld, "lock_lost": LockLost}
_NOT_FOUND = frozenset(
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


def error_of(problem: Problem, headers: Mapping[str, str]) -> ClientError:
    if problem.outcome == "unknown":
        return OutcomeUnknown(problem)
    if problem.code in _BY_CODE:
        return _BY_CODE[problem.code](problem)
    if problem.code in _NOT_FOUND:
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


def transient(code: str, detail: str) -> Problem:
    """Describes a failure that the client detected itself, that changed nothing and that may be retried."""
    return Problem(0, code, detail, "not_applied", retryable=True)


def not_a_raftkv(detail: str) -> NotARaftkv:
    return NotARaftkv(Problem(0, "not_raftkv", detail, "unknown", retryable=False))


def integer_of(document: Json, name: str) -> int:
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


def key_bytes(key: str) -> bytes:
    return key.encode(errors="surrogateescape")


def key_text(key: bytes) -> str:
    return key.decode(errors="surrogateescape")


def fields_of_key(key: str, name: str = "key") -> dict[str, str]:
    """Returns `{"key": …}` if the key is UTF-8, else `{"key_base64": …}`."""
    return key_fields(key_bytes(key), name)


def fields_of_keys(**keys: str | None) -> dict[str, str]:
    """Like `fields_of_key`, for each argument that is not None."""
    fields: dict[str, str] = {}
    for name, key in keys.items():
        fields |= {} if key is None else fields_of_key(key, name)
    return fields


def key_of(document: Mapping[str, Any]) -> str:
    """Decodes `key` or `key_base64`. Raises KeyError if both are missing."""
    if "key" in document:
        return str(document["key"])
    return key_text(_from_base64(document["key_base64"]))


def value_of(document: Mapping[str, Any]) -> bytes | None:
    """Decodes `value`, which is UTF-8 text, or `base64`. Returns None if both are missing."""
    if "value" in document:
        return str(document["value"]).encode()
    if "base64" in document:
        return _from_base64(document["base64"])
    return None


def _from_base64(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, TypeError) as error:
        raise not_a_raftkv(f"an item with unreadable base64: {error}") from None


def fields_of_value(value: bytes) -> Json:
    """Returns `{"value": …}` if the bytes are UTF-8, else `{"base64": …}`."""
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(value).decode()}


def _shortest_fields_of_value(value: bytes) -> Json:
    """A node's limits leave room for base64, but JSON escapes can make a value six times as long."""
    fields = fields_of_value(value)
    if len(value) > 1024 and "value" in fields and len(msgspec.json.encode(fields)) > len(value) * 4 // 3:
        return {"base64": base64.b64encode(value).decode()}
    return fields


def bytes_of(value: object) -> bytes:
    """Encodes a str as UTF-8 and passes bytes through. Raises TypeError for any other type."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes):
        return value
    raise TypeError(
        f"a value must be bytes or str, not {type(value).__name__}: for a document, use put_json, or pass "
        "json.dumps(value)"
    )


def json_bytes(document: object) -> bytes:
    """Encodes a document as compact JSON. Raises TypeError or ValueError if JSON can't represent it."""
    return json.dumps(document, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()


# The fields of operations and comparisons that hold keys, each as text or as NAME_base64.
_KEYS: Final = ("key", "prefix", "start", "end")


def to_json(part: Any) -> Any:
    """Converts operations and comparisons to a form that JSON carries without loss. Raises TypeError.

    JSON has no bytes, and an encoder would silently turn them into base64 text, which is a different value.
    """
    if isinstance(part, list | tuple):
        return [to_json(item) for item in part]
    if isinstance(part, bytes):
        raise TypeError("only a value can be bytes: everything else is text, a number or a list")
    if not isinstance(part, Mapping):
        return part
    if not any(name in part or f"{name}_base64" in part for name in _KEYS):
        return {name: to_json(member) for name, member in part.items()}
    converted: Json = {}
    for name, member in part.items():
        if name in _KEYS:
            if not isinstance(member, str):
                raise TypeError(f"a key must be str, not {type(member).__name__}")
            converted |= fields_of_key(member, name)
        elif name == "value" and part.get("target", "value") == "value":
            converted |= _shortest_fields_of_value(bytes_of(member))
        else:
            converted[name] = msgspec.Raw(json_bytes(member)) if name == "json" else to_json(member)
    return converted


def from_json(part: Any) -> Any:
    """Decodes the result of an operation, with all values as bytes."""
    if isinstance(part, list):
        return [from_json(item) for item in part]
    if not isinstance(part, dict):
        return part
    converted = {name: from_json(member) for name, member in part.items()}
    if "key_base64" in converted:
        converted["key"] = key_of(converted)
        del converted["key_base64"]
    value = value_of(converted) if "key" in converted else None
    if value is not None:
        converted.pop("base64", None)
        converted["value"] = value
    return converted
