"""Patterns for keys, such as `services/*/leader`. A pattern matches a whole key.

    *        any characters except `/`
    **       any characters; as a whole segment, `**/` also matches nothing, so `a/**/b` matches `a/b`
    ?        one character except `/`
    [a-z_]   one of these characters, but never `/`; `[!a-z]` or `[^a-z]` is one of the others
    \\*       the character after the backslash

Patterns come from clients, and a regular expression could backtrack for minutes. So this runs the pattern's
automaton with one bit for each state (the Shift-And algorithm), and reads each character of a key once. State
n means that the first n *positions* of the pattern have matched. A position matches exactly one character. A
star is not a position, but a self-loop on the state that precedes the next position.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Sequence
from itertools import accumulate
from operator import xor
from typing import Final, NamedTuple

from raftkv.kv.record import Key

GLOB_CHARACTERS_MAX: Final = 256  # This bounds the cost of each character of a key.

_TOKEN: Final = re.compile(
    r"(?P<folders>(?<![^/])\*\*+/)|(?P<stars>\*\*+)|(?P<star>\*)|(?P<any>\?)"
    r"|\[(?P<negated>[!^]?+)(?P<members>(?:\\.|[^\\\]])++)\]|\\(?P<escaped>.)|(?P<plain>[^\\\[])",
    re.DOTALL,
)
_MEMBER: Final = re.compile(r"\\?(.)(?:-\\?(.))?", re.DOTALL)


_Span = tuple[str, str]  # the lowest and the highest character


class _Position(NamedTuple):
    """Matches one character within its spans, or if it is `negated`, outside of them."""

    spans: Sequence[_Span]
    negated: bool = False


class Glob:
    """A parsed pattern. Every key that matches begins with `prefix`.

    Raises ValueError, with the reason, if the pattern is malformed."""

    def __init__(self, pattern: str) -> None:
        if not 0 < len(pattern) <= GLOB_CHARACTERS_MAX:
            raise ValueError(f"it has {len(pattern)} characters; expected 1 to {GLOB_CHARACTERS_MAX}")
        self.pattern = pattern
        self.prefix = b""
        self._positions: list[_Position] = []  # those after the prefix
        # Each of these is a bit set of automaton states.
        self._stars = 0  # states that stay active on any character but a slash
        self._double_stars = 0  # states that also stay active on a slash
        self._folders = 0  # states at `**/`: once reached, they are reactivated after every slash
        self._slashes = 0  # states that advance on a slash
        at = 0
        while at < len(pattern):
            token = _TOKEN.match(pattern, at)
            if token is None:
                mark = pattern[at]
                raise ValueError(
                    f"the {mark} at character {at + 1} is incomplete; write \\{mark} to match it"
                )
            self._add(token)
            at = token.end()
        self._bounds, self._masks = _steps_of(self._positions)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Glob) and other.pattern == self.pattern

    def __hash__(self) -> int:
        return hash(self.pattern)

    def _add(self, token: re.Match[str]) -> None:
        state = 1 << len(self._positions)
        match token.lastgroup:
            case "folders":
                self._folders |= state
            case "stars":
                self._stars |= state
                self._double_stars |= state
            case "star":
                self._stars |= state
            case "any":
                self._positions.append(_Position((), negated=True))
            case "members":
                spans = tuple((low, high or low) for low, high in _MEMBER.findall(token["members"]))
                if any(low > high for low, high in spans):
                    raise ValueError(f"a range in {token[0]} runs backwards")
                self._positions.append(_Position(spans, negated=bool(token["negated"])))
            case _ if self._positions or self._stars or self._folders:
                character = token[0][-1]
                self._positions.append(_Position([(character, character)]))
                if character == "/":
                    self._slashes |= state
            case _:
                self.prefix += token[0][-1].encode()

    def matches(self, key: Key) -> bool:
        """A byte that is not valid UTF-8 counts as one character."""
        if not key.startswith(self.prefix):
            return False
        bounds, masks, stars, folders = self._bounds, self._masks, self._stars, self._folders
        states, returning = 1, 1 & folders
        for character in key[len(self.prefix) :].decode(errors="surrogateescape"):
            if character == "/":
                states = (states & self._slashes) << 1 | states & self._double_stars | returning
                returning |= states & folders  # Such a state always follows a slash.
            else:
                states = (states & masks[bisect_right(bounds, character)]) << 1 | states & stars
            if not states and not returning:
                return False
        return bool(states >> len(self._positions))


def _steps_of(positions: Sequence[_Position]) -> tuple[list[str], list[int]]:
    """Returns the transition table as `(bounds, masks)`. The ascending `bounds` divide all characters into
    intervals, and `masks[bisect_right(bounds, character)]` has the states that advance on that character.
    """
    toggles: defaultdict[str, int] = defaultdict(int)
    lowest = 0
    for at, position in enumerate(positions):
        lowest |= position.negated << at
        for low, high in _merged(position.spans):
            toggles[low] ^= 1 << at
            toggles[high + "\0"] ^= 1 << at  # It sorts between `high` and the next character.
    bounds = sorted(toggles)
    return bounds, list(accumulate((toggles[bound] for bound in bounds), xor, initial=lowest))


def _merged(spans: Sequence[_Span]) -> list[_Span]:
    """Joins the spans that overlap."""
    merged: list[_Span] = []
    for low, high in sorted(spans):
        if merged and low <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(high, merged[-1][1])
        else:
            merged.append((low, high))
    return merged
