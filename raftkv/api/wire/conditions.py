"""Parses conditional and range requests: If-Match, If-None-Match, Range and If-Range (RFC 9110 §13, §14).
PURE (no I/O).

A key's entity tag is its mod_revision in quotes, such as "57" (§8.8.3). The conditions of a write become part
of its command, so that the state machine checks them atomically. Those of a read are checked against the item
that was read.

One range of bytes is supported. As the RFC allows, any other Range header is ignored, and the response is the
whole value.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from raftkv.api.wire.parsing import quoted
from raftkv.api.wire.problems import ConditionFailed, RangeNotSatisfiable
from raftkv.errors import BadRequest
from raftkv.kv.operations.operation import Condition
from raftkv.kv.operations.parameter import INTEGER_MAX

_ENTITY_TAG = re.compile(r'(W/)?"([\x21\x23-\x7e\x80-\xff]*)"')
_ENTITY_TAGS = re.compile(rf"{_ENTITY_TAG.pattern}(?:[ \t]*,[ \t]*{_ENTITY_TAG.pattern})*")
_RANGE = re.compile(r"bytes=[ \t]*([0-9]{0,20})-([0-9]{0,20})", re.IGNORECASE)
REVISION = re.compile(r"0|[1-9][0-9]{0,18}")
ENTITY_TAGS_MAX = 64


@dataclass(frozen=True, slots=True)
class WriteConditions:
    """`condition` goes into the command. `revisions` is set if If-Match lists several revisions: the
    key's mod_revision must be one of them."""

    condition: Condition | None
    revisions: tuple[int, ...] = ()

    @property
    def fingerprint(self) -> bytes:
        """The part of the conditions that is not in the command, for the digest by which a retry under an
        idempotency key is recognized."""
        return repr(self.revisions).encode() if self.revisions else b""


NO_CONDITIONS = WriteConditions(None)


def write_conditions(headers: Mapping[str, str], query: Mapping[str, Any]) -> WriteConditions:
    """Parses If-Match, If-None-Match and `if_revision`. All given conditions must hold."""
    if_match, if_none_match = headers.get("If-Match"), headers.get("If-None-Match")
    revision: int | None = query.get("if_revision")
    if if_match is None and if_none_match is None and revision is None:
        return NO_CONDITIONS
    if if_none_match is not None:
        _check_only_if_absent(if_none_match, if_match)
        return WriteConditions(Condition(revision, exists=False))
    if if_match is None:
        return WriteConditions(Condition(revision))
    if if_match == "*":
        return WriteConditions(Condition(revision, exists=True))
    revisions = _if_match_revisions(if_match)
    if revision is not None and revisions != (revision,):
        raise BadRequest(
            f"query parameter if_revision: {revision} and header If-Match: {quoted(if_match)} differ; send "
            "only one of them"
        )
    if len(revisions) == 1:  # The command can check a single revision by itself.
        return WriteConditions(Condition(revisions[0]))
    return WriteConditions(Condition(revision=None), revisions)


def _check_only_if_absent(if_none_match: str, if_match: str | None) -> None:
    if if_none_match != "*":
        raise BadRequest(
            f"header If-None-Match: must be * (only if absent) on a write, not {quoted(if_none_match)}; "
            'to overwrite a specific revision, use If-Match: "57" or ?if_revision=57'
        )
    if if_match is not None:
        raise BadRequest(
            "headers If-Match and If-None-Match: cannot be combined, because they can never both be true"
        )


def _if_match_revisions(if_match: str) -> tuple[int, ...]:
    """Returns the revisions in If-Match. Rejects weak tags, which never match (RFC 9110 §13.1.1), and tags
    that are not revisions."""
    revisions: list[int] = []
    for weak, tag in entity_tags("If-Match", if_match):
        if weak or not REVISION.fullmatch(tag) or int(tag) > INTEGER_MAX:
            raise BadRequest(
                f'header If-Match: must be * or unmodified ETags, such as "57", not {quoted(if_match)} (a '
                'weak ETag was changed by a proxy: for W/"57", use ?if_revision=57 instead)'
            )
        revisions.append(int(tag))
    return tuple(dict.fromkeys(revisions))


class EntityTag(NamedTuple):
    weak: bool
    text: str  # without its quotes


def entity_tags(name: str, value: str) -> Sequence[EntityTag]:
    """Parses the value of the header `name`. Raises BadRequest."""
    if not _ENTITY_TAGS.fullmatch(value):
        raise BadRequest(
            f"header {name}: {quoted(value)} is not a list of entity tags; expected * or quoted tags, such "
            'as "57"'
        )
    tags = [EntityTag(bool(weak), tag) for weak, tag in _ENTITY_TAG.findall(value)]
    if len(tags) > ENTITY_TAGS_MAX:
        raise BadRequest(f"header {name}: has {len(tags)} entity tags; the limit is {ENTITY_TAGS_MAX}")
    return tags


@dataclass(frozen=True, slots=True)
class ReadConditions:
    """`match` is None if If-Match is absent or `*`. `none_match_any` is set if If-None-Match is `*`."""

    match: tuple[int, ...] | None = None
    none_match: tuple[str, ...] = ()
    none_match_any: bool = False
    byte_range: ByteRange | None = None

    def is_not_modified(self, mod_revision: int) -> bool:
        """Returns whether a read of a key at this revision gets a 304 (weak comparison). Raises
        ConditionFailed if If-Match does not hold."""
        if self.match is not None and mod_revision not in self.match:
            raise ConditionFailed(
                f"the key's mod_revision is {mod_revision}, which does not match If-Match",
                current=mod_revision,
            )
        return self.none_match_any or str(mod_revision) in self.none_match


NO_READ_CONDITIONS = ReadConditions()


def read_conditions(headers: Mapping[str, str]) -> ReadConditions:
    """Parses the conditions of a read. In If-None-Match, a tag that is not a revision never matches."""
    if_match, if_none_match = headers.get("If-Match"), headers.get("If-None-Match")
    byte_range = parse_range(headers) if "Range" in headers else None
    if if_match is None and if_none_match is None and byte_range is None:
        return NO_READ_CONDITIONS
    match = None if if_match in (None, "*") else _if_match_revisions(if_match)
    if if_none_match is None or if_none_match == "*":
        return ReadConditions(match, none_match_any=if_none_match == "*", byte_range=byte_range)
    none_match = tuple(tag.text for tag in entity_tags("If-None-Match", if_none_match))
    return ReadConditions(match, none_match, byte_range=byte_range)


@dataclass(frozen=True, slots=True)
class ByteRange:
    """`first` and `last` are inclusive. Without `first`, the range is the final `last` bytes."""

    first: int | None
    last: int | None
    if_range: str | None

    def resolve(self, size: int, mod_revision: int) -> range | None:
        """Returns the offsets to send, or None for the whole value. Raises RangeNotSatisfiable."""
        if self.if_range not in (None, f'"{mod_revision}"'):
            return None
        if self.first is not None:
            offsets = range(self.first, size if self.last is None else min(size, self.last + 1))
        elif self.last and not size:
            return None  # Content-Range cannot describe the end of an empty value.
        else:
            offsets = range(max(0, size - (self.last or 0)), size)
        if not offsets:
            raise RangeNotSatisfiable(f"the range is outside of the value, which has {size} bytes", size=size)
        return offsets


def parse_range(headers: Mapping[str, str]) -> ByteRange | None:
    match = _RANGE.fullmatch(headers.get("Range", ""))
    if match is None or not any(match.groups()):
        return None
    first, last = (int(bound) if bound else None for bound in match.groups())
    if first is not None and last is not None and last < first:
        return None
    return ByteRange(first, last, headers.get("If-Range"))


def content_range(offsets: range, size: int) -> tuple[str, str]:
    return "Content-Range", f"bytes {offsets.start}-{offsets.stop - 1}/{size}"
