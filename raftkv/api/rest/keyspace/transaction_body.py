"""Decodes the JSON of a transaction, from the parts in `bodies.py`. PURE (no I/O).

    {"compare": [{"key": "a", "target": "version", "op": "==", "value": 1}],
     "success": [{"put": {"key": "a", "value": "x"}}, {"delete": {"prefix": "b/"}}],
     "failure": [{"txn": {…}}]}

msgspec checks the shape, against types that are built from the operations' parameters. The functions here
check the rest, and build the command. `at` is the place in the body, for error messages.
"""

from __future__ import annotations

from codecs import BOM_UTF8
from contextlib import suppress
from contextvars import ContextVar
from itertools import compress, repeat
from operator import is_not
from typing import TYPE_CHECKING, Any, Final, Literal, get_args

import msgspec
from msgspec import UNSET, UnsetType, defstruct
from msgspec.structs import astuple

from raftkv.api.rest.keyspace.bodies import (
    ON_KEY,
    TOP_LEVEL,
    Base64Value,
    JsonValue,
    KeyBody,
    StrictBody,
    Text,
    TextValue,
    Ttl,
    check_queue_name,
    check_utf8,
    decode_json,
    key_operation,
    members_of,
    optional_bytes,
    parse_arguments,
    parse_key,
    parse_value,
)
from raftkv.api.wire.parsing import decode_base64, lease_of, over_limit, parse_ttl_ms, quoted
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, BodyTooLarge, RaftkvError
from raftkv.kv.operations import RangeTransaction, Step, Transaction
from raftkv.kv.operations.compare import INTEGER, Compare, CompareOperator, RangeCompare, RangeTarget
from raftkv.kv.operations.operation import RangeOperation
from raftkv.kv.operations.parameter import INTEGER_MAX, INTEGER_MIN
from raftkv.kv.operations.queues import Enqueue, EnqueueDelayed
from raftkv.kv.prefixes import prefix_end
from raftkv.levels import LEVEL_MIN, WITH_NUMBERS

_Target = Literal["value", "mod_revision", "create_revision", "version", "exists", "lease"]

TRANSACTION_DEPTH_MAX = 8  # the limit on nested transactions
# A decoded operation takes a hundred bytes or more, although `{},` has three. So a body with more objects
# than this is first counted, in bounded memory.
UNCOUNTED_OBJECTS_MAX: Final = 10_000

# The range forms of the operations in `ON_KEY`.
ON_RANGE: Final[dict[str, Any]] = {
    kind.name: kind for kind in get_args(Step) if kind.name and issubclass(kind, RangeOperation)
}


class _RangeBody(KeyBody):
    """One key, all keys with a prefix, or those from `start` on and below `end`."""

    prefix: Text = UNSET
    """Instead of `key`, all keys with this prefix."""
    prefix_base64: Text = UNSET
    """Base64-encoded alternative to `prefix`, for binary keys."""
    start: Text = UNSET
    """Instead of `key`, the keys from this one on."""
    start_base64: Text = UNSET
    """Base64-encoded alternative to `start`, for binary keys."""
    end: Text = UNSET
    """The first key after the range."""
    end_base64: Text = UNSET
    """Base64-encoded alternative to `end`, for binary keys."""


class CompareBody(_RangeBody, kw_only=True):
    """A comparison of a range must hold for every key in it. An empty range compares like a missing key."""

    target: _Target
    """What to compare. For a missing key, the revisions and the version are 0, and the lease is `"0"`."""
    op: CompareOperator = "=="
    """The operator. `exists` takes only `==` and `!=`."""
    value: str | int | bool | UnsetType = UNSET
    """What to compare it with: text or an integer for `value`, a boolean for `exists`, an ID for `lease`, and
    otherwise an integer."""
    base64: Text = UNSET
    """Instead of `value`, binary data to compare the key's value with."""


class EnqueueBody(StrictBody):
    """Adds a job to a queue, like `/v1/queues/add`. The response has the job's `id`."""

    queue: Text = UNSET
    """Name of the queue."""
    queue_base64: Text = UNSET
    """Base64-encoded alternative to `queue`, for binary keys."""
    value: TextValue = UNSET
    base64: Base64Value = UNSET
    json: JsonValue = UNSET
    delay: Ttl = UNSET
    """Time until the job becomes ready, such as `5m`."""


def _operation_body(name: str) -> type[msgspec.Struct]:
    """Returns the type of the operation's member in the body."""
    kind = ON_KEY[name]
    members, base, summary = members_of(kind.parameters), KeyBody, kind.summary
    if name in ON_RANGE:
        members = members_of(ON_RANGE[name].parameters) | members
        base, summary = _RangeBody, f"{summary}, or a range of keys"
    namespace = {"__doc__": f"{summary[0].upper()}{summary[1:]}."}
    return defstruct(f"{kind.__name__}Body", members.values(), bases=(base,), namespace=namespace)


_OPERATION_BODIES = {name: _operation_body(name) for name in ON_KEY} | {"enqueue": EnqueueBody}

# One optional member for each operation, of which exactly one must be given. mypy cannot follow `defstruct`.
if TYPE_CHECKING:
    OperationBody = Any
else:
    OperationBody = defstruct(
        "OperationBody",
        [
            *((name, body | UnsetType, UNSET) for name, body in _OPERATION_BODIES.items()),
            ("txn", "TransactionBody | UnsetType", UNSET),
        ],
        bases=(StrictBody,),
        module=__name__,
        namespace={"__doc__": "An operation has exactly one of these fields."},
    )


class TransactionBody(StrictBody):
    """A transaction may contain other transactions."""

    compare: list[CompareBody] = msgspec.field(default_factory=list)
    """The comparisons."""
    success: list[OperationBody] = msgspec.field(default_factory=list)
    """The operations to apply if all comparisons are true."""
    failure: list[OperationBody] = msgspec.field(default_factory=list)
    """The operations to apply otherwise."""


class _TooMany(Exception):
    """Ends the count. msgspec passes it on unchanged."""


class _CountedStep(msgspec.Struct, gc=False):
    """A compare or an operation. Decoding it skips its members, and takes one of `_steps_left`."""

    txn: _CountedTransaction | None = None

    def __post_init__(self) -> None:
        left = _steps_left.get()
        if not left:
            raise _TooMany
        _steps_left.set(left - 1)


class _CountedTransaction(msgspec.Struct, gc=False):
    compare: tuple[_CountedStep, ...] = ()
    success: tuple[_CountedStep, ...] = ()
    failure: tuple[_CountedStep, ...] = ()


_steps_left: ContextVar[int] = ContextVar("steps_left")
_counting_decoder = msgspec.json.Decoder(_CountedTransaction)
_transaction_decoder = msgspec.json.Decoder(TransactionBody)

_RANGE = "key, prefix, or start and end, each as text or as NAME_base64"
_OPERATIONS = f"one of {', '.join(OperationBody.__struct_fields__)}"
# What a schema error lists as valid, by the last name in its path.
_ALLOWED = {
    TOP_LEVEL: "compare, success, failure",
    "compare": f"{_RANGE}; target, op, value, base64",
    "success": _OPERATIONS,
    "failure": _OPERATIONS,
    "target": ", ".join(get_args(_Target)),
    "op": "==, !=, < or >",
    **{name: ", ".join(body.__struct_fields__) for name, body in _OPERATION_BODIES.items()},
}


def parse_transaction(
    body: bytes, limits: Limits, level: int = WITH_NUMBERS, *, is_old_client: bool = False
) -> Transaction:
    """`level` is the cluster's. Raises BadRequest, KeyTooLarge, ValueTooLarge, BodyTooLarge."""
    check_utf8(body, "body")
    if len(body) > UNCOUNTED_OBJECTS_MAX and body.count(b"{") > UNCOUNTED_OBJECTS_MAX:
        _check_count(body, limits)
    parsed = decode_json(_transaction_decoder, body, "body", _ALLOWED)
    count = _count_within_depth(parsed, depth=1)
    if count > limits.transaction_operations_max:
        raise _too_many(count, limits)
    if not count:
        raise BadRequest("body: the transaction is empty; expected the lists compare, success and failure")
    if is_old_client:  # It predates `no_ttl`, and requeues a large dead letter with a touch without options.
        for step in parsed.success:
            if step.touch is not UNSET and step.touch.ttl is step.touch.lease is UNSET:
                step.touch.no_ttl = True
    return _transaction(parsed, at="", limits=limits, level=level)


def _check_count(body: bytes, limits: Limits) -> None:
    """Raises BodyTooLarge at the first compare or operation beyond the limit. A body that is malformed before
    that point passes, because the real decoder stops there too, with a better message."""
    _steps_left.set(limits.transaction_operations_max)
    try:
        with suppress(msgspec.MsgspecError, RecursionError):
            _counting_decoder.decode(body.removeprefix(BOM_UTF8))
    except _TooMany:
        raise _too_many(None, limits) from None


def _too_many(count: int | None, limits: Limits) -> RaftkvError:
    what, unit = "body: the transaction has", "compares and operations"
    return over_limit(BodyTooLarge, what, count, limits, "transaction_operations_max", unit=unit)


def _count_within_depth(body: TransactionBody, depth: int) -> int:
    """Counts compares and operations, including nested ones. Raises BadRequest if they nest too deeply."""
    if depth > TRANSACTION_DEPTH_MAX:
        raise BadRequest(f"body: transactions are nested more than {TRANSACTION_DEPTH_MAX} deep")
    count = len(body.compare)
    for operation in body.success + body.failure:
        count += 1
        if operation.txn is not UNSET:
            count += _count_within_depth(operation.txn, depth + 1)
    return count


def _transaction(
    body: TransactionBody, at: str, limits: Limits, level: int, *, nested: bool = False
) -> Transaction:
    """Builds a plain `Transaction` if that suffices. Only a `RangeTransaction` can compare ranges, or be
    `nested` in another."""
    success = _branch(body.success, at + "success", limits, level)
    failure = _branch(body.failure, at + "failure", limits, level) if body.failure else ()
    plain: list[Compare] = []
    ranges: list[RangeCompare] = []
    for number, compare_body in enumerate(body.compare):
        compare = _compare(compare_body, f"{at}compare[{number}]", limits, level)
        if isinstance(compare, Compare):
            plain.append(compare)
        else:
            ranges.append(compare)
    if ranges or nested:
        return RangeTransaction(tuple(plain), success, failure, ranges=tuple(ranges))
    return Transaction(tuple(plain), success, failure)


def _branch(operations: list[OperationBody], at: str, limits: Limits, level: int) -> tuple[Step, ...]:
    steps: list[Step] = []
    for number, operation in enumerate(operations):
        steps.append(_operation(operation, f"{at}[{number}]", limits, level))
    return tuple(steps)


def _operation(body: OperationBody, at: str, limits: Limits, level: int) -> Any:
    """Builds one step of a branch."""
    payloads = astuple(body)
    if body.put is not UNSET and payloads.count(UNSET) == len(payloads) - 1:  # the most common operation
        return key_operation("put", body.put, at + ".put", limits)
    # The names of the members that are set. Unlike a comprehension, this loop runs in C.
    present = list(compress(OperationBody.__struct_fields__, map(is_not, payloads, repeat(UNSET))))
    if len(present) != 1:
        raise BadRequest(f"{at}: it has {len(present)} operations; expected {_OPERATIONS}")
    (name,) = present
    payload, at = getattr(body, name), f"{at}.{name}"
    if name == "txn":
        return _transaction(payload, f"{at}.", limits, level, nested=True)
    if name == "enqueue":
        return _enqueue(payload, at, limits)
    if name in ON_RANGE:
        return _key_or_range_operation(name, payload, at, limits)
    return key_operation(name, payload, at, limits)


def _enqueue(body: EnqueueBody, at: str, limits: Limits) -> Enqueue:
    queue = optional_bytes(body, "queue", at)
    if not queue:
        raise BadRequest(f"{at}: names no queue; expected queue or queue_base64")
    check_queue_name(queue, f"{at}.queue", limits)
    value, _ = parse_value(body.value, body.base64, body.json, None, at, limits)
    delay_ms = 0 if isinstance(body.delay, UnsetType) else parse_ttl_ms(body.delay, f"{at}.delay", ms_min=0)
    return EnqueueDelayed(queue, value, delay_ms=delay_ms) if delay_ms else Enqueue(queue, value)


def _key_or_range_operation(name: str, payload: _RangeBody, at: str, limits: Limits) -> Any:
    """Builds an operation that has both forms. It applies to a range unless it names a key."""
    start, end = _range(payload, at, limits, narrows=name != "delete")
    if optional_bytes(payload, "key", at) is None:
        if name == "delete" and not start:
            raise BadRequest(
                f'{at}: the prefix or start is empty. To delete from the first key on, set start to "\\u0000"'
            )
        ranged = ON_RANGE[name]
        return ranged.of(start, end, parse_arguments(payload, ranged.parameters, at, limits), limits)
    for parameter in ON_RANGE[name].parameters:
        is_given = getattr(payload, parameter.name) not in (UNSET, False, parameter.default)
        if is_given and parameter not in ON_KEY[name].parameters:
            raise BadRequest(
                f"{at}.{parameter.name}: applies only to ranges; use it with prefix, or start and end"
            )
    return key_operation(name, payload, at, limits)


def _range(body: _RangeBody, at: str, limits: Limits, *, narrows: bool = True) -> tuple[bytes, bytes | None]:
    """Returns the bounds of `start <= key < end`. An `end` of None is unbounded.

    `start` and `end` narrow a prefix, as in a list. Without `narrows`, they raise BadRequest instead, as in
    `DELETE /v1/kv`, and so does an empty `end`. A `key` that another member excludes always does. A redundant
    member is accepted.
    """
    # Most bodies name only a key. Decoding their absent members would slow down small transactions.
    if (
        body.key is not UNSET
        and body.prefix is body.start is body.end is UNSET
        and body.prefix_base64 is body.start_base64 is body.end_base64 is UNSET
    ):
        key = parse_key(body, at, limits)
        return key, key + b"\0"
    prefix = optional_bytes(body, "prefix", at)
    lower, upper = optional_bytes(body, "start", at), optional_bytes(body, "end", at) or None
    end: bytes | None
    if optional_bytes(body, "key", at) is not None:
        start = parse_key(body, at, limits)
        end, narrows = start + b"\0", False
        if prefix and not start.startswith(prefix):
            raise _conflict(f"{at}.prefix")
    elif prefix is not None:
        start, end = prefix, prefix_end(prefix)
    elif lower is not None:
        if not narrows and optional_bytes(body, "end", at) == b"":
            raise BadRequest(f"{at}.end: it is empty; omit it to delete without that bound")
        return lower, upper
    else:
        raise BadRequest(f"{at}: names no key; expected one of {_RANGE}")
    if lower is None and upper is None:
        return start, end
    low, high = max(start, lower or b""), min(filter(None, (end, upper)), default=None)
    if not narrows and (low, high) != (start, end):
        raise _conflict(f"{at}.start" if low != start else f"{at}.end")
    if high is not None and low >= high:
        return start + b"\0", start + b"\0"  # An empty range within the prefix needs no other permission.
    return low, high


def _conflict(at: str) -> BadRequest:
    return BadRequest(
        f"{at}: it would be ignored, although it excludes keys that are selected; give only one of key, "
        "prefix, or start and end"
    )


def _compare(body: CompareBody, at: str, limits: Limits, level: int) -> Compare | RangeCompare:
    """Builds a comparison. `Compare` does not support the target `lease`, so that becomes a `RangeCompare` on
    a range of one key."""
    target: RangeTarget = body.target
    value = _expected_value(body, at)
    if target == "value" and _compares_numbers(body.op, value, level):
        target = "number"
    names_key = body.key is not UNSET or body.key_base64 is not UNSET
    start, end = _range(body, at, limits)
    if names_key and target != "lease":
        return Compare(start, target, body.op, value)
    return RangeCompare(start, end, target, body.op, value)


def _compares_numbers(operator: CompareOperator, value: bytes | int, level: int) -> bool:
    """Equality with text stays exact, because a compare-and-swap must tell `007` from `7`. Until every member
    can compare numbers, text is ordered as in the previous release, and an int is rejected."""
    if isinstance(value, int):
        return True
    is_upgrading = LEVEL_MIN <= level < WITH_NUMBERS  # A lower level is that of a node that is starting.
    return operator in ("<", ">") and not is_upgrading and INTEGER.fullmatch(value) is not None


def _expected_value(body: CompareBody, at: str) -> bytes | bool | int:
    """Returns the value to compare the target with, in the target's type."""
    expected: object = body.value
    if body.base64 is not UNSET:
        if body.target != "value" or body.value is not UNSET:
            raise BadRequest(f"{at}.base64: replaces value, and is valid only for target value")
        return decode_base64(body.base64, at + ".base64")
    if body.target == "value":
        if isinstance(expected, str):
            return expected.encode()
        if type(expected) is not int or not INTEGER_MIN <= expected <= INTEGER_MAX:
            raise BadRequest(
                f"{at}.value: must be a string or an integer of 64 bits (or use base64), not "
                f"{_describe(expected)}"
            )
        return expected
    if body.target == "lease":
        if not isinstance(expected, str):
            raise BadRequest(f"{at}.value: must be a string, not {_describe(expected)}")
        means_no_lease = not expected.strip("0")
        return 0 if means_no_lease else lease_of(expected, at + ".value")
    if body.target == "exists":
        if not isinstance(expected, bool):
            raise BadRequest(f"{at}.value: must be true or false, not {_describe(expected)}")
        if body.op not in ("==", "!="):
            raise BadRequest(f"{at}.op: must be == or != for target exists, not {body.op}")
        return expected
    if type(expected) is not int or not 0 <= expected <= INTEGER_MAX:
        raise BadRequest(
            f"{at}.value: must be an integer from 0 to {INTEGER_MAX} for target {body.target}, not "
            f"{_describe(expected)}"
        )
    return expected


def _describe(value: object) -> str:
    if isinstance(value, UnsetType):
        return "nothing"
    return str(value).lower() if isinstance(value, bool) else quoted(str(value))
