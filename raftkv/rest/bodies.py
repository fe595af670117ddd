"""Decodes the JSON of transactions and batch lines. PURE.

The schemas are derived from the parameters that each operation in `kv/operations/` declares. They reject
unknown members, because ignoring a misspelt condition would make the write unconditional.
"""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Iterable, Sequence
from itertools import compress, repeat
from operator import is_not
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar, get_args

import msgspec
from msgspec import UNSET, UnsetType, defstruct
from msgspec.structs import astuple

from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, BodyTooLarge, RaftkvError
from raftkv.kv.machine import prefix_end
from raftkv.kv.operations import Fenced, Get, KeyWrites, LeasedPut, Put, RangeTransaction, Step, Transaction
from raftkv.kv.operations.operation import Condition, KeyOperation, KeyWrite, RangeOperation
from raftkv.kv.operations.parameter import INTEGER_MAX, Parameter
from raftkv.kv.operations.transaction import Compare, CompareOperator, RangeCompare, RangeTarget
from raftkv.model import DEFAULT_CONTENT_TYPE
from raftkv.service.coordination import lock_prefix
from raftkv.wire.parsing import (
    check_idempotency_key,
    check_key,
    check_value,
    decode_base64,
    lease_of,
    over_limit,
    parse_ttl_ms,
    quoted,
    stored_content_type,
)

T = TypeVar("T")
Text = str | UnsetType
Number = int | UnsetType
Ttl = str | int | float | UnsetType  # a string with a unit, or seconds

_NULL: Final = msgspec.Raw(b"null")
TRANSACTION_DEPTH_MAX = 8  # of nested transactions

# The operations that requests can name, in their single-key and range forms.
ON_KEY: Final[dict[str, Any]] = {
    kind.name: kind for kind in get_args(Step) if kind.name and issubclass(kind, KeyOperation)
}
ON_RANGE: Final[dict[str, Any]] = {
    kind.name: kind for kind in get_args(Step) if kind.name and issubclass(kind, RangeOperation)
}


class _Body(msgspec.Struct, forbid_unknown_fields=True):
    pass


class _KeyBody(_Body):
    """One key: as text, or in base64, since keys that came through etcd's API may be any bytes."""

    key: Text = UNSET
    key_base64: Text = UNSET


class _RangeBody(_KeyBody):
    """One key, all keys with a prefix, or those from `start` on and below `end`."""

    prefix: Text = UNSET
    prefix_base64: Text = UNSET
    start: Text = UNSET
    start_base64: Text = UNSET
    end: Text = UNSET
    end_base64: Text = UNSET


def _members(takes: Iterable[Parameter]) -> dict[str, tuple[str, Any, Any]]:
    """Returns the name, type and default of each member."""
    members: dict[str, tuple[str, Any, Any]] = {}
    for parameter in takes:
        kind: Any = Text
        default: Any = UNSET
        match parameter.kind:
            case "value":
                members |= {name: (name, Text, UNSET) for name in ("value", "base64")}
                members["json"] = ("json", msgspec.Raw | UnsetType, UNSET)
                members["content_type"] = ("content_type", str | None, None)
                continue
            case "boolean":
                kind, default = bool, False
            case "integer":
                kind = Number
            case "choice":
                kind, default = Literal[parameter.choices], parameter.default
            case "ttl":
                kind = Ttl
        members[parameter.name] = (parameter.name, kind, default)
    return members


def _arguments(body: Any, takes: Iterable[Parameter], at: str, limits: Limits) -> dict[str, Any]:
    """Converts the body's members to the operation's arguments."""
    arguments: dict[str, Any] = {}
    for param in takes:
        if param.kind == "value":
            arguments["value"], arguments["content_type"] = _value(
                body.value, body.base64, body.json, body.content_type, at, limits
            )
            continue
        argument = getattr(body, param.name)
        if argument is UNSET:
            argument = getattr(limits, param.limit) if param.limit and not param.unbounded else param.missing
        elif param.kind == "ttl":
            argument = parse_ttl_ms(argument, f"{at}.{param.name}")
        elif param.kind == "lease":
            argument = lease_of(argument, f"{at}.{param.name}")
        elif param.kind == "integer":
            maximum = getattr(limits, param.limit) if param.limit else param.maximum
            if not param.minimum <= argument <= maximum:
                raise BadRequest(
                    f"{at}.{param.name}: must be an integer from {param.minimum} to {maximum}, not {argument}"
                )
        arguments[param.name] = argument
    return arguments


def _value(
    value: Text,
    encoded: Text,
    document: msgspec.Raw | UnsetType,
    content_type: str | None,
    at: str,
    limits: Limits,
) -> tuple[bytes, str]:
    """Returns `(value, content type)`. A `json` member is stored verbatim, by default as JSON."""
    if document == _NULL and (value is not UNSET or encoded is not UNSET):
        document = UNSET  # Generated clients send null for a member that was not given.
    if (value is UNSET) + (encoded is UNSET) + (document is UNSET) != 2:
        what = "missing" if value is encoded is document else "given twice"
        raise BadRequest(f"{at}: the value is {what}; give exactly one of value, base64 and json")
    if isinstance(value, str):
        location = f"{at}.value"
        data = value.encode()
    elif not isinstance(encoded, UnsetType):
        location = f"{at}.base64"
        data = decode_base64(encoded, location)
    else:
        assert not isinstance(document, UnsetType)
        location, data = f"{at}.json", bytes(document)
        content_type = content_type or "application/json"
    kind = DEFAULT_CONTENT_TYPE
    if content_type is not None:
        kind = stored_content_type(content_type, f"{at}.content_type", limits)
    return check_value(data, location, limits), kind


class CompareBody(_RangeBody, kw_only=True):
    target: RangeTarget
    op: CompareOperator = "=="
    value: str | int | bool | UnsetType = UNSET
    base64: Text = UNSET


def _operation_body(name: str) -> type[msgspec.Struct]:
    """Returns the type of the operation's member in the body."""
    key = ON_KEY[name]
    if name not in ON_RANGE:
        return defstruct(f"{key.__name__}Body", _members(key.takes).values(), bases=(_KeyBody,))
    members = _members(ON_RANGE[name].takes) | _members(key.takes)
    return defstruct(f"{key.__name__}Body", members.values(), bases=(_RangeBody,))


_OPERATION_BODIES = {name: _operation_body(name) for name in ON_KEY}

if TYPE_CHECKING:
    OperationBody = Any
else:
    OperationBody = defstruct(
        "OperationBody",
        [
            *((name, body | UnsetType, UNSET) for name, body in _OPERATION_BODIES.items()),
            ("txn", "TransactionBody | UnsetType", UNSET),
        ],
        bases=(_Body,),
        module=__name__,
    )


class TransactionBody(_Body):
    compare: list[CompareBody] = []
    success: list[OperationBody] = []
    failure: list[OperationBody] = []


_transaction_decoder = msgspec.json.Decoder(TransactionBody)

_RANGE = "key, prefix, or start and end, each as text or as NAME_base64"
_OPERATIONS = f"one of {', '.join(OperationBody.__struct_fields__)}"
# What a schema error lists as valid, by the last name in its path.
_ALLOWED = {
    "": "compare, success, failure",
    "compare": f"{_RANGE}; target, op, value, base64",
    "success": _OPERATIONS,
    "failure": _OPERATIONS,
    "target": ", ".join(get_args(RangeTarget)),
    "op": "==, !=, < or >",
    **{name: ", ".join(body.__struct_fields__) for name, body in _OPERATION_BODIES.items()},
}


def parse_transaction(body: bytes, limits: Limits) -> Transaction:
    """Raises BadRequest, KeyTooLarge, ValueTooLarge, BodyTooLarge."""
    _check_utf8(body, "body")
    parsed = _decoded(_transaction_decoder, body, "body", _ALLOWED)
    count = _count(parsed, 1)
    if count > limits.transaction_operations_max:
        what, name = "body: the transaction has", "transaction_operations_max"
        raise over_limit(BodyTooLarge, what, count, limits, name, "compares and operations")
    if not count:
        raise BadRequest("body: the transaction is empty; expected the lists compare, success and failure")
    return _transaction(parsed, "", limits)


def _count(body: TransactionBody, depth: int) -> int:
    """Counts compares and operations, including those of nested transactions."""
    if depth > TRANSACTION_DEPTH_MAX:
        raise BadRequest(f"body: transactions are nested more than {TRANSACTION_DEPTH_MAX} deep")
    count = len(body.compare)
    for operation in body.success + body.failure:
        count += 1 if operation.txn is UNSET else 1 + _count(operation.txn, depth + 1)
    return count


def _transaction(body: TransactionBody, at: str, limits: Limits, *, nested: bool = False) -> Transaction:
    """A `nested` transaction must have a type that is valid as an operation."""
    success = _branch(body.success, at + "success", limits)
    failure = _branch(body.failure, at + "failure", limits) if body.failure else ()
    plain: list[Compare] = []
    ranges: list[RangeCompare] = []
    for number, operation in enumerate(body.compare):
        compare = _compare(operation, f"{at}compare[{number}]", limits)
        if isinstance(compare, Compare):
            plain.append(compare)
        else:
            ranges.append(compare)
    if ranges or nested:
        return RangeTransaction(tuple(plain), success, failure, ranges=tuple(ranges))
    return Transaction(tuple(plain), success, failure)


def _branch(operations: list[OperationBody], at: str, limits: Limits) -> tuple[Step, ...]:
    steps: list[Step] = []
    for operation in operations:
        steps.append(_operation(operation, f"{at}[{len(steps)}]", limits))
    return tuple(steps)


def _operation(body: OperationBody, at: str, limits: Limits) -> Any:
    payloads = astuple(body)
    if body.put is not UNSET and payloads.count(UNSET) == len(payloads) - 1:  # the most common operation
        return _on_key("put", body.put, None, at + ".put", limits)
    present = list(compress(OperationBody.__struct_fields__, map(is_not, payloads, repeat(UNSET))))
    if len(present) != 1:
        raise BadRequest(f"{at}: it has {len(present)} operations; expected {_OPERATIONS}")
    (name,) = present
    payload, at = getattr(body, name), f"{at}.{name}"
    if name == "txn":
        return _transaction(payload, f"{at}.", limits, nested=True)
    if name not in ON_RANGE:
        return _on_key(name, payload, None, at, limits)
    if _optional_bytes(payload, "key", at) is None:
        start, end = _range(payload, at, limits)
        ranged = ON_RANGE[name]
        return ranged.of(start, end, _arguments(payload, ranged.takes, at, limits), limits)
    for parameter in ON_RANGE[name].takes:
        is_given = getattr(payload, parameter.name) not in (UNSET, False, parameter.default)
        if is_given and parameter not in ON_KEY[name].takes:
            raise BadRequest(
                f"{at}.{parameter.name}: applies only to ranges; use it with prefix, or start and end"
            )
    return _on_key(name, payload, None, at, limits)


def _on_key(name: str, payload: Any, condition: Condition | None, at: str, limits: Limits) -> Any:
    kind = ON_KEY[name]
    return kind.of(_key(payload, at, limits), condition, _arguments(payload, kind.takes, at, limits), limits)


def _range(body: _RangeBody, at: str, limits: Limits) -> tuple[bytes, bytes | None]:
    """Returns the bounds of `start <= key < end`. An `end` of None is unbounded."""
    if _optional_bytes(body, "key", at) is not None:
        key = _key(body, at, limits)
        return key, key + b"\0"
    prefix, start = _optional_bytes(body, "prefix", at), _optional_bytes(body, "start", at)
    if prefix is not None:
        return prefix, prefix_end(prefix)
    if start is None:
        raise BadRequest(f"{at}: names no key; expected one of {_RANGE}")
    return start, _optional_bytes(body, "end", at) or None


def _compare(body: CompareBody, at: str, limits: Limits) -> Compare | RangeCompare:
    target, value = _compared(body, at)
    if target != "lease" and (body.key is not UNSET or body.key_base64 is not UNSET):
        return Compare(_key(body, at, limits), target, body.op, value)
    start, end = _range(body, at, limits)
    return RangeCompare(start, end, target, body.op, value)


def _compared(body: CompareBody, at: str) -> tuple[RangeTarget, bytes | bool | int]:
    expected: object = body.value
    if not isinstance(body.base64, UnsetType):
        if body.target != "value" or not isinstance(body.value, UnsetType):
            raise BadRequest(f"{at}.base64: replaces value, and is valid only for target value")
        return "value", decode_base64(body.base64, at + ".base64")
    if body.target in ("value", "lease"):
        if not isinstance(expected, str):
            raise BadRequest(f"{at}.value: must be a string (or use base64), not {_describe(expected)}")
        if body.target == "lease":
            return "lease", lease_of(expected, at + ".value") if expected.strip("0") else 0
        return "value", expected.encode()
    if body.target == "exists":
        if not isinstance(expected, bool):
            raise BadRequest(f"{at}.value: must be true or false, not {_describe(expected)}")
        if body.op not in ("==", "!="):
            raise BadRequest(f"{at}.op: must be == or != for target exists, not {body.op}")
        return "exists", expected
    if isinstance(expected, bool) or not isinstance(expected, int) or not 0 <= expected <= INTEGER_MAX:
        raise BadRequest(
            f"{at}.value: must be an integer from 0 to {INTEGER_MAX} for target {body.target}, not "
            f"{_describe(expected)}"
        )
    return body.target, expected


class Line(msgspec.Struct, frozen=True, gc=False):
    """`operation` is None for the trailer of an export, which is a no-op."""

    operation: KeyWrites | Fenced | Get | None
    idempotency_key: bytes | None = None
    prev: bool = False


class PlainPut(_Body, gc=False):
    """The most common line: a put without special cases. Many of these are decoded in one call."""

    key: str
    value: Text = UNSET
    base64: Text = UNSET
    op: Literal["put"] = "put"
    content_type: str | None = None
    if_revision: Number = UNSET
    idempotency_key: Text = UNSET
    prev: bool = False
    create_revision: Number = UNSET
    mod_revision: Number = UNSET
    version: Number = UNSET
    lease: Text = UNSET


class _Head(msgspec.Struct):
    """Reads only which kind of line it is, and ignores the rest."""

    op: str = "put"
    end: bool = msgspec.field(name="_end", default=False)


def _line_body(name: str) -> type[msgspec.Struct]:
    """Returns a line's type: the operation's members, plus what a request has in its headers and query."""
    kind = ON_KEY[name]
    members = list(_members(kind.takes).values())
    if issubclass(kind, KeyWrite):
        members += [("if_revision", Number, UNSET), ("idempotency_key", Text, UNSET)]
        members += [("lock", Text, UNSET), ("token", Number, UNSET)]
    if kind is Put:  # lines of an export are puts as well, with more members
        members += [(field, Number, UNSET) for field in ("create_revision", "mod_revision", "version")]
        return defstruct("PutLine", [("op", Literal["put"], "put"), *members], bases=(_KeyBody,))
    op = ("op", Literal[name])
    return defstruct(f"{kind.__name__}Line", [op, *members], bases=(_KeyBody,), kw_only=True)


LINE_BODIES = {name: _line_body(name) for name in ON_KEY}
_head_decoder = msgspec.json.Decoder(_Head)
_line_decoders = {name: msgspec.json.Decoder(body) for name, body in LINE_BODIES.items()}
_plain_decoder = msgspec.json.Decoder(PlainPut)


def parse_lines(lines: Sequence[bytes], limits: Limits) -> list[Line | RaftkvError]:
    """Returns the result or the error of `parse_line` for each line. This is much faster if all are plain
    puts. No line may exceed the size limit or contain a newline."""
    plain = _plain_puts(lines)
    parsed: list[Line | RaftkvError] = []
    for line in lines if plain is None else plain:
        try:
            parsed.append(parse_line(line, limits) if isinstance(line, bytes) else _plain_line(line, limits))
        except RaftkvError as error:
            parsed.append(error.bare())
    return parsed


def _plain_puts(lines: Sequence[bytes]) -> Sequence[PlainPut] | None:
    """Decodes all lines in one call. Returns None unless each is one JSON object that is a plain put.

    The decoder reads one value after another and ignores newlines. But each line begins with { and ends with
    }, and no value can continue with a { after that }. So each line holds only whole values. If there are as
    many values as lines, each line holds exactly one."""
    joined = b"\n".join(lines)
    if joined[:1] != b"{" or joined[-1:] != b"}" or joined.count(b"}\n{") != len(lines) - 1:
        return None
    try:
        _check_utf8(joined, "lines")
        puts = _plain_decoder.decode_lines(joined)
    except (BadRequest, msgspec.MsgspecError, RecursionError):
        return None
    return puts if len(puts) == len(lines) else None


def _plain_line(body: PlainPut, limits: Limits) -> Line:
    """The second half of `parse_line`, for a line that is already decoded."""
    key = check_key(body.key.encode(), "line.key", limits)
    condition = None if body.if_revision is UNSET else _revision_condition(body.if_revision)
    value, kind = _value(body.value, body.base64, UNSET, body.content_type, "line", limits)
    operation = Put(key, value, kind, condition, body.prev)
    if body.lease is not UNSET and body.mod_revision is UNSET:
        lease = lease_of(body.lease, "line.lease")
        operation = LeasedPut(key, value, kind, condition, body.prev, lease=lease)
    return Line(operation, _idempotency_key(body.idempotency_key), body.prev)


def parse_line(line: bytes, limits: Limits) -> Line:
    """Raises BadRequest, KeyTooLarge, ValueTooLarge."""
    _check_utf8(line, "line")
    head = _decoded(_head_decoder, line, "line", {"": "op and key"})
    if head.end:
        return Line(None)
    if head.op not in LINE_BODIES:
        raise BadRequest(f"line.op: must be one of {', '.join(LINE_BODIES)}, not {quoted(head.op)}")
    allowed = ", ".join(LINE_BODIES[head.op].__struct_fields__)
    body: Any = _decoded(_line_decoders[head.op], line, "line", {"": allowed})
    if not issubclass(ON_KEY[head.op], KeyWrite):
        return Line(_on_key(head.op, body, None, "line", limits))
    if getattr(body, "mod_revision", UNSET) is not UNSET:
        body.lease = UNSET  # an export names a lease of the cluster that it came from
    condition = None if body.if_revision is UNSET else _revision_condition(body.if_revision)
    operation = _fenced(_on_key(head.op, body, condition, "line", limits), body, limits)
    return Line(operation, _idempotency_key(body.idempotency_key), getattr(body, "prev", False))


def _fenced(operation: KeyWrites, body: Any, limits: Limits) -> KeyWrites | Fenced:
    """Limits the write to the holder of a lock, if the line names one."""
    if body.lock is UNSET and body.token is UNSET:
        return operation
    if body.lock is UNSET or body.token is UNSET:
        raise BadRequest("line: lock and token must both be given, or neither")
    if not 0 <= body.token <= INTEGER_MAX:
        raise BadRequest(f"line.token: must be a non-negative integer, not {body.token}")
    lock = check_key(body.lock.encode(), "line.lock", limits)
    return Fenced(lock_prefix(lock), body.token, operation)


def _revision_condition(revision: int) -> Condition:
    if not 0 <= revision <= INTEGER_MAX:
        raise BadRequest(f"line.if_revision: must be a non-negative integer, not {revision}")
    return Condition(revision)


def _idempotency_key(key: Text) -> bytes | None:
    return None if key is UNSET else check_idempotency_key(key, "line.idempotency_key")


def _key(body: _KeyBody, at: str, limits: Limits) -> bytes:
    text = body.key
    if (
        type(text) is str
        and text.isascii()
        and body.key_base64 is UNSET
        and 0 < len(text) <= limits.key_bytes_max
    ):
        return text.encode()
    key = _optional_bytes(body, "key", at)
    if key is None:
        raise BadRequest(f"{at}: names no key; expected key or key_base64")
    return check_key(key, f"{at}.key", limits)


def _optional_bytes(body: _KeyBody, name: str, at: str) -> bytes | None:
    """Returns a key or prefix given as text or in base64, or None if it is absent."""
    text, encoded = getattr(body, name), getattr(body, f"{name}_base64")
    if encoded is UNSET:
        return None if text is UNSET else text.encode()
    if text is not UNSET:
        raise BadRequest(f"{at}.{name}: given twice; use either {name} or {name}_base64")
    return decode_base64(encoded, f"{at}.{name}_base64")


def _decoded(decoder: msgspec.json.Decoder[T], body: bytes, what: str, allowed: dict[str, str]) -> T:
    """Ignores a byte order mark, as RFC 8259 §8.1 allows. Raises BadRequest."""
    try:
        return decoder.decode(body.removeprefix(BOM_UTF8))
    except (msgspec.MsgspecError, RecursionError) as error:
        raise BadRequest(_explain(error, what, body, allowed)) from error


def _describe(value: object) -> str:
    if isinstance(value, UnsetType):
        return "nothing"
    return str(value).lower() if isinstance(value, bool) else quoted(str(value))


def _check_utf8(body: bytes, what: str) -> None:
    if body.isascii():
        return
    try:
        body.decode()
    except UnicodeDecodeError as error:
        raise BadRequest(
            f"{what}: byte {error.start} is not UTF-8; expected JSON in UTF-8 (send binary data as base64)"
        ) from error


_LOCATION = re.compile(r" - at `\$([^`]*)`$")
_LAST_NAME = re.compile(r"\.([a-z_]+)(?:\[(?:\d+|\.\.\.)\])?$")


def _explain(error: Exception, what: str, body: bytes, allowed_at: dict[str, str]) -> str:
    """Returns an error message with the decoder's message, the path in the body, and the valid values."""
    if isinstance(error, RecursionError):
        return f"{what}: nested too deeply; the limit is a few hundred levels"
    if not body.strip():
        return f"{what}: empty; expected a JSON object with {allowed_at['']}"
    text = str(error)
    location = _LOCATION.search(text)
    path = location[1] if location else ""
    if location:
        text = text[: location.start()]
    last = _LAST_NAME.search(path)
    allowed = allowed_at.get(last[1] if last else "", "")
    hint = f"; allowed: {allowed}" if allowed else ""
    if not text.startswith("JSON"):
        text = text[:1].lower() + text[1:]
    return f"{what}{path}: {text}{hint}"
