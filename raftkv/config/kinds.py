"""The kinds of values that settings take: how each is parsed, described, and checked by the Helm chart.

A `Kind` keeps these together, so that an error message, `--help` and the chart's JSON schema follow the
parser. The schema is looser: it does not check the bounds of a value given as text, for example. Functions
such as `integer` build the kinds that have bounds or choices. The other kinds are the constants at the end.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from raftkv.config import NONE
from raftkv.model import Member
from raftkv.net import addresses
from raftkv.system.durations import Unit, format_duration, parse_duration

MEMBERS_MAX: Final = 9  # More than five voters only add latency. Nine leaves room for learners.

_SIZE: Final = re.compile(r"(\d{1,18}(?:\.\d{1,18})?)\s*(?:B|([kKMGT])(i?)B)?")
_SIZE_UNITS: Final = {"GiB": 1 << 30, "MiB": 1 << 20, "KiB": 1 << 10}
_DURATION_PATTERN: Final = r"^([0-9]+(\.[0-9]+)? *(ms|s|m|h|d)? *)+$"


@dataclass(frozen=True, slots=True)
class Kind:
    """`parse` raises ValueError, with a message only if that adds something to `expected`."""

    metavar: str  # stands for the value in --help; empty for a flag that takes none
    expected: str  # completes the sentence "--flag must be ..."
    example: str
    parse: Callable[[str], Any]
    format: Callable[[Any], str] = str
    schema: Mapping[str, Any] = field(default_factory=lambda: {"type": "string", "minLength": 1})
    collect: Callable[[Sequence[Any]], Any] | None = None  # combines the values of a repeatable setting


def _require(condition: object, reason: str = "") -> None:
    if not condition:
        raise ValueError(reason)


def repeated(kind: Kind, collect: Callable[[Sequence[Any]], Any] = tuple) -> Kind:
    """A kind whose flag may be given several times. `collect` may raise ValueError."""
    return replace(kind, schema={"type": "array", "items": kind.schema}, collect=collect)


def per_node(kind: Kind) -> Kind:
    """A value, or a list of NAME=VALUE for nodes that share their settings, as the pods of a StatefulSet do.
    The result has pairs of a name and a value; see `value_for`."""

    def parse(text: str) -> tuple[tuple[str, Any], ...]:
        values: dict[str, Any] = {}
        for entry in text.split(","):
            name, equals, value = map(str.strip, entry.rpartition("="))
            _require(name not in values, f"it has two values for {name or 'this node'}")
            values[addresses.parse_name(name) if equals else ""] = kind.parse(value)
        return tuple(values.items())

    def format(values: Sequence[tuple[str, Any]]) -> str:
        return ",".join(f"{name}={kind.format(value)}".removeprefix("=") for name, value in values)

    expected = f"{kind.expected}, or a comma-separated list of NAME={kind.metavar}"
    schema = {key: value for key, value in kind.schema.items() if key != "pattern"}
    return replace(kind, expected=expected, parse=parse, format=format, schema=schema)


def value_for(name: str, values: Sequence[tuple[str, Any]] | None, default: Any) -> Any:
    """Picks a node's value from a `per_node` setting. A value without a name holds for all other nodes."""
    by_name = dict(values or ())
    return by_name.get(name, by_name.get("", default))


def matching(metavar: str, expected: str, example: str, pattern: str | re.Pattern[str]) -> Kind:
    def parse(text: str) -> str:
        _require(re.fullmatch(pattern, text))
        return text

    return Kind(metavar, expected, example, parse)


def choice(*choices: str) -> Kind:
    expected = f"{', '.join(choices[:-1])} or {choices[-1]}"
    return replace(
        matching("|".join(choices), expected, choices[0], "|".join(choices)), schema={"enum": choices}
    )


def _number_schema(number: str, minimum: float, maximum: float, pattern: str) -> dict[str, Any]:
    """Accepts a JSON number within the bounds, or text that matches the pattern."""
    return {"type": [number, "string"], "minimum": minimum, "maximum": maximum, "pattern": pattern}


def integer(minimum: int, maximum: int) -> Kind:
    def parse(text: str) -> int:
        _require(re.fullmatch(r"\d{1,18}", text) and minimum <= int(text) <= maximum)
        return int(text)

    schema = _number_schema("integer", minimum, maximum, "^[0-9]+$")
    return Kind("N", f"an integer from {minimum} to {maximum}", str(minimum), parse, schema=schema)


def size(minimum: int, maximum: int) -> Kind:
    """A size in bytes, such as 1048576, 1024KiB or 1.5GB. A GB has 1000³ bytes, and a GiB 1024³."""

    def parse(text: str) -> int:
        match = _SIZE.fullmatch(text)
        if match is None:
            raise ValueError
        number, letter, is_binary = match.groups()
        _require(letter is not None or "." not in number)
        power = 1 + "KMGT".index(letter.upper()) if letter else 0
        whole, _, decimals = number.partition(".")
        value: int = int(whole + decimals) * (1024 if is_binary else 1000) ** power // 10 ** len(decimals)
        _require(minimum <= value <= maximum)
        return value

    expected = f"a size from {format_size(minimum)} to {format_size(maximum)}"
    schema = _number_schema("integer", minimum, maximum, r"^[0-9]+( *B?|(\.[0-9]+)? *[kKMGT]i?B)$")
    return Kind("SIZE", expected, format_size(minimum), parse, format_size, schema)


def format_size(value: int) -> str:
    """Uses the largest unit that divides the size exactly."""
    exact = (f"{value // unit}{name}" for name, unit in _SIZE_UNITS.items() if value and value % unit == 0)
    return next(exact, str(value))


def duration(minimum: float, maximum: float, unit: Unit = "s", *, or_zero: bool = False) -> Kind:
    """A duration in `unit`, which is also the unit of a plain number. `or_zero` also accepts 0."""

    def parse(text: str) -> float:
        try:
            value = parse_duration(text, unit)
        except ValueError:
            raise ValueError("the units are ms, s, m, h and d") from None
        _require(minimum <= value <= maximum or (or_zero and value == 0))
        return value

    def format(value: float) -> str:
        return format_duration(value, unit)

    expected = f"{'0 or ' if or_zero else ''}a duration from {format(minimum)} to {format(maximum)}"
    schema = _number_schema("number", 0, maximum, _DURATION_PATTERN)
    return Kind("DURATION", expected, format(minimum), parse, format, schema)


def whole_duration(minimum: int, maximum: int, unit: Unit = "s") -> Kind:
    """A duration that is a whole number of `unit`."""
    kind = duration(minimum, maximum, unit)
    unit_name = "milliseconds" if unit == "ms" else "seconds"

    def parse(text: str) -> int:
        value = kind.parse(text)
        _require(value.is_integer(), f"it is not a whole number of {unit_name}")
        return int(value)

    return replace(kind, parse=parse, schema=_number_schema("integer", minimum, maximum, _DURATION_PATTERN))


def _parse_member(text: str) -> Member:
    name, equals, rest = text.partition("=")
    peer, comma, url = rest.partition(",")
    _require(equals and comma)
    return Member(
        name=addresses.parse_name(name.strip()),
        peer=addresses.parse_peer(peer.strip()),
        client_url=addresses.parse_client_url(url.strip()),
    )


def _collect_members(members: Sequence[Member]) -> tuple[Member, ...]:
    _require(len(members) <= MEMBERS_MAX, f"a cluster has at most {MEMBERS_MAX} members, not {len(members)}")
    for attribute in ("name", "peer", "client_url"):
        values = [getattr(member, attribute) for member in members]
        for value in values:
            _require(values.count(value) == 1, f"{value} is listed twice")
    return tuple(sorted(members, key=lambda member: member.name))


def _parse_issuer(text: str) -> tuple[str, str]:
    """Returns the issuer, and the location of its keys or ""."""
    issuer, _, keys = text.partition("=")
    _require(issuer.startswith("https://") and (not keys or keys.startswith(("https://", "/"))))
    return issuer, keys


def _parse_store(text: str) -> str:
    if text == NONE:
        return text
    parts = urlsplit(text)
    if parts.scheme == "file":
        _require(not parts.netloc and parts.path.startswith("/"), "the path must be absolute")
    else:
        _require(not text.startswith("/"), f"for that directory, write file://{text}")
        _require(parts.scheme in ("rados", "s3"))
        _require(parts.netloc, f"the {'pool' if parts.scheme == 'rados' else 'bucket'} is missing")
    return text


def _parse_url(text: str) -> str:
    parts = urlsplit(text)
    _require(parts.scheme in ("http", "https") and parts.hostname and not parts.query and not parts.fragment)
    return text


def _parse_published(text: str) -> tuple[tuple[str, str], ...]:
    urls: tuple[tuple[str, str], ...] = per_node(URL).parse(text)
    _require(all(name for name, _ in urls))
    # With port 0, Docker chooses a port that the node can't know.
    return tuple((name, url) for name, url in urls if urlsplit(url).port != 0)


def _parse_switch(text: str) -> bool:
    _require(text in ("true", "false"))
    return text == "true"


SWITCH: Final = Kind(
    metavar="",
    expected="true or false",
    example="true",
    parse=_parse_switch,
    format=lambda on: str(on).lower(),
    schema={"type": "boolean"},
)
FILE: Final = Kind("FILE", expected="a file", example="/etc/raftkv/FILE", parse=Path)
PEM_FILE: Final = Kind("FILE", expected="a PEM file", example="/etc/raftkv/FILE.pem", parse=Path)
DIRECTORY: Final = Kind("DIR", expected="a directory", example="/var/lib/raftkv", parse=Path)
NAME: Final = matching(
    "NAME",
    expected="1 to 63 letters, digits or _.- that start with a letter or digit",
    example="n1",
    pattern=addresses.NAME,
)
ZONE: Final = replace(NAME, metavar="ZONE", example="eu-west-1a")
CLUSTER_NAME: Final = replace(NAME, example="production")
AUDIENCE: Final = matching(
    "NAME",
    expected="1 to 255 letters, digits or _.:/- that start with a letter or digit",
    example="raftkv",
    pattern=r"[A-Za-z0-9][A-Za-z0-9_.:/-]{0,254}",
)
ADDRESS: Final = Kind(
    "HOST:PORT",
    expected="HOST:PORT, :PORT (all IPv4 addresses) or [::]:PORT (all addresses)",
    example="0.0.0.0:8400",
    parse=addresses.parse_address,
    format=lambda address: "{}:{}".format(*address),
)
HOSTS: Final = repeated(
    matching(
        "HOST", expected="a host name", example="kv.example.com", pattern=r"[A-Za-z0-9][A-Za-z0-9.-]{0,252}"
    )
)
ORIGINS: Final = repeated(
    matching(
        "ORIGIN",
        expected="http(s)://HOST[:PORT] in lower case",
        example="https://app.example.com",
        pattern=r"https?://([a-z0-9.-]+|\[[0-9a-f:]+\])(:[0-9]{1,5})?",
    )
)
MEMBERS: Final = repeated(
    Kind(
        "MEMBER",
        expected="NAME=RAFT_HOST:PORT,http://API_HOST:PORT",
        example="n1=10.0.0.1:8401,http://10.0.0.1:8400",
        parse=_parse_member,
    ),
    _collect_members,
)
ISSUERS: Final = repeated(
    Kind(
        "URL[=KEYS]",
        expected="an https:// URL, or URL=KEYS where KEYS is an https:// URL or an absolute path",
        example="https://kubernetes.default.svc.cluster.local",
        parse=_parse_issuer,
    )
)
STORE: Final = Kind(
    "URL",
    expected="file:///ABSOLUTE/PATH, s3://BUCKET/PREFIX, rados://POOL/NAMESPACE or none",
    example="rados://raftkv/prod",
    parse=_parse_store,
)
URL: Final = Kind(
    "URL", expected="http(s)://HOST[:PORT][/PATH]", example="http://127.0.0.1:4318", parse=_parse_url
)
PUBLISHED_URLS: Final = replace(
    per_node(URL),
    metavar="LIST",
    expected="a comma-separated list of NAME=http(s)://HOST[:PORT]",
    example="n1=http://127.0.0.1:8400,n2=http://127.0.0.1:8410",
    parse=_parse_published,
)
