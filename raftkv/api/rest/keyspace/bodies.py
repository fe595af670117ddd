"""Decodes operations from JSON, for `transaction_body.py` and `batch_lines.py`. PURE (no I/O).

The schemas are derived from the parameters that each operation in `kv/operations/` declares. They reject
unknown members, because ignoring a misspelt condition would make the write unconditional.

The argument `at` is the place in the body for error messages, such as `success[0].put`.
"""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Iterable
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeVar, get_args

import msgspec
from msgspec import UNSET, Meta, UnsetType

from raftkv.api.wire.headers import stored_content_type
from raftkv.api.wire.parsing import check_key, check_value, decode_base64, lease_of, parse_ttl_ms
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest
from raftkv.kv.operations import Step
from raftkv.kv.operations.operation import Condition, KeyOperation
from raftkv.kv.operations.parameter import Parameter
from raftkv.kv.queues import JobKeys, number_of
from raftkv.model import DEFAULT_CONTENT_TYPE

T = TypeVar("T")
Text = str | UnsetType
Number = int | UnsetType
Ttl = str | int | float | UnsetType  # a string with a unit, or seconds
TextValue = Annotated[Text, Meta(description="The data, as text.")]
Base64Value = Annotated[Text, Meta(description="Instead of `value`, binary data.")]
JsonValue = Annotated[msgspec.Raw | UnsetType, Meta(description="Instead of `value`, any JSON.")]

TOP_LEVEL: Final = ""  # the place of the whole body
_LONGEST_LEASE: Final = (1 << 63) - 1
_NULL: Final = msgspec.Raw(b"null")

# The operations on a single key that requests can name.
ON_KEY: Final[dict[str, Any]] = {
    kind.name: kind for kind in get_args(Step) if kind.name and issubclass(kind, KeyOperation)
}


class StrictBody(msgspec.Struct, forbid_unknown_fields=True):
    pass


class KeyBody(StrictBody):
    """One key: as text, or in base64, since keys that came through etcd's API may be any bytes."""

    key: Text = UNSET
    """The key."""
    key_base64: Text = UNSET
    """Base64-encoded alternative to `key`, for binary keys."""


class Member(NamedTuple):
    """A member of a JSON object, in the form that `msgspec.defstruct` takes."""

    name: str
    type: Any
    default: Any = UNSET


def member(name: str, kind: Any, description: str, default: Any = UNSET) -> Member:
    return Member(name, Annotated[kind, Meta(description=description)], default)


def members_of(parameters: Iterable[Parameter]) -> dict[str, Member]:
    """Returns the members that stand for an operation's parameters, by name."""
    return {each.name: each for parameter in parameters for each in _members_for(parameter)}


def _members_for(parameter: Parameter) -> list[Member]:
    name, text = parameter.name, parameter.help
    match parameter.kind:
        case "value":
            return [
                Member("value", TextValue),
                Member("base64", Base64Value),
                Member("json", JsonValue),
                member("content_type", str | None, "The content type to store.", default=None),
            ]
        case "boolean":
            return [member(name, bool, text, default=False)]
        case "integer":
            default = f" The default is `{parameter.default}`." if parameter.default else ""
            return [member(name, Number, text + default)]
        case "choice":
            return [member(name, Literal[parameter.choices], text, parameter.default)]
        case "ttl":
            return [member(name, Ttl, text)]
        case _:
            return [member(name, Text, text)]


def parse_arguments(body: Any, parameters: Iterable[Parameter], at: str, limits: Limits) -> dict[str, Any]:
    """Converts the body's members to the operation's arguments."""
    arguments: dict[str, Any] = {}
    for parameter in parameters:
        if parameter.kind == "value":
            arguments["value"], arguments["content_type"] = parse_value(
                body.value, body.base64, body.json, body.content_type, at, limits
            )
            continue
        argument = getattr(body, parameter.name)
        if argument is UNSET:
            # The default is the highest value that this node's limit allows.
            if parameter.limit and not parameter.unbounded:
                argument = getattr(limits, parameter.limit)
            else:
                argument = parameter.missing
        elif parameter.kind == "ttl":
            argument = parse_ttl_ms(argument, f"{at}.{parameter.name}")
        elif parameter.kind == "lease":
            argument = lease_of(argument, f"{at}.{parameter.name}")
        elif parameter.kind == "integer":
            maximum = getattr(limits, parameter.limit) if parameter.limit else parameter.maximum
            if not parameter.minimum <= argument <= maximum:
                raise BadRequest(
                    f"{at}.{parameter.name}: must be an integer from {parameter.minimum} to {maximum}, "
                    f"not {argument}"
                )
        arguments[parameter.name] = argument
    return arguments


def parse_value(
    value: Text,
    encoded: Text,
    document: msgspec.Raw | UnsetType,
    content_type: str | None,
    at: str,
    limits: Limits,
) -> tuple[bytes, str]:
    """Returns the bytes and the content type to store. The first three arguments are the members `value`,
    `base64` and `json`, of which exactly one must be given. The last is stored verbatim, by default as JSON.
    """
    if document == _NULL and (value is not UNSET or encoded is not UNSET):
        document = UNSET  # Generated clients send null for a member that was not given.
    given = (value is not UNSET, encoded is not UNSET, document is not UNSET).count(True)
    if given != 1:
        what = "given twice" if given else "missing"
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
    stored_type = DEFAULT_CONTENT_TYPE
    if content_type is not None:
        stored_type = stored_content_type(content_type, f"{at}.content_type", limits)
    return check_value(data, location, limits), stored_type


def key_operation(
    name: str, payload: Any, at: str, limits: Limits, condition: Condition | None = None
) -> Any:
    """Builds the operation `ON_KEY[name]` from its decoded JSON object."""
    kind = ON_KEY[name]
    return kind.of(
        parse_key(payload, at, limits),
        condition,
        parse_arguments(payload, kind.parameters, at, limits),
        limits,
    )


def parse_key(body: KeyBody, at: str, limits: Limits) -> bytes:
    text = body.key
    # Most keys are short ASCII, which needs none of the checks below.
    if (
        type(text) is str
        and text.isascii()
        and body.key_base64 is UNSET
        and 0 < len(text) <= limits.key_bytes_max
    ):
        return text.encode()
    key = optional_bytes(body, "key", at)
    if key is None:
        raise BadRequest(f"{at}: names no key; expected key or key_base64")
    return check_key(key, f"{at}.key", limits)


def optional_bytes(body: StrictBody, name: str, at: str) -> bytes | None:
    """Returns a key or prefix given as text or in base64, or None if it is absent."""
    text, encoded = getattr(body, name), getattr(body, f"{name}_base64")
    if encoded is UNSET:
        return None if text is UNSET else text.encode()
    if text is not UNSET:
        raise BadRequest(f"{at}.{name}: given twice; use either {name} or {name}_base64")
    return decode_base64(encoded, f"{at}.{name}_base64")


def decode_json(decoder: msgspec.json.Decoder[T], body: bytes, what: str, allowed: dict[str, str]) -> T:
    """Ignores a byte order mark, as RFC 8259 §8.1 allows. Raises BadRequest.

    `allowed` describes what is valid within each member and at the `TOP_LEVEL`, for the message.
    """
    try:
        return decoder.decode(body.removeprefix(BOM_UTF8))
    except (msgspec.MsgspecError, RecursionError) as error:
        raise BadRequest(_explain(error, what, body, allowed)) from error


def check_queue_name(queue: bytes, what: str, limits: Limits, lease: int = _LONGEST_LEASE) -> None:
    """Rejects a name that would make one of a job's keys exceed the key size limit, once the job is claimed
    under the lease. By default, any worker must be able to claim it."""
    longest_key = JobKeys(queue, number_of(0)).fence(lease)
    check_key(longest_key, f"{what}, including the suffix of a job's keys", limits)


def check_utf8(body: bytes, what: str) -> None:
    if body.isascii():
        return
    try:
        body.decode()
    except UnicodeDecodeError as error:
        raise BadRequest(
            f"{what}: byte {error.start} is not UTF-8; expected JSON in UTF-8 (send binary data as base64)"
        ) from error


# msgspec ends a message with the place of the error, such as " - at `$.success[0].put`".
_LOCATION = re.compile(r" - at `\$([^`]*)`$")
_LAST_NAME = re.compile(r"\.([a-z_]+)(?:\[(?:\d+|\.\.\.)\])?$")


def _explain(error: Exception, what: str, body: bytes, allowed_at: dict[str, str]) -> str:
    """Returns an error message with the decoder's message, the path in the body, and the valid values."""
    if isinstance(error, RecursionError):
        return f"{what}: nested too deeply; the limit is a few hundred levels"
    if not body.strip():
        return f"{what}: empty; expected a JSON object with {allowed_at[TOP_LEVEL]}"
    text = str(error)
    location = _LOCATION.search(text)
    path = location[1] if location else ""
    if location:
        text = text[: location.start()]
    last = _LAST_NAME.search(path)
    allowed = allowed_at.get(last[1] if last else TOP_LEVEL, "")
    hint = f"; allowed: {allowed}" if allowed else ""
    if not text.startswith("JSON"):
        text = text[:1].lower() + text[1:]
    return f"{what}{path}: {text}{hint}"
