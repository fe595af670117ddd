"""Text that has one wording for scripts and a better one for people. PURE.

Scripts parse what earlier releases printed, such as "1 keys, 10893 bytes", so that wording can't change. A
`Phrase` is that string, and also carries the wording for a terminal, "1 key, 11 KiB":

    phrase(counted(1, "key"), ", ", byte_size(10893))

Combine phrases with `phrase`. An f-string keeps only the wording for scripts.
"""

from __future__ import annotations

from typing import Self

from raftkv.system.units import readable_size


class Phrase(str):
    for_people: str

    def __new__(cls, for_scripts: str, for_people: str = "") -> Self:
        self = super().__new__(cls, for_scripts)
        self.for_people = for_people
        return self


def readable(text: str) -> str:
    """Returns the wording for people. An ordinary string has no other."""
    return text.for_people if isinstance(text, Phrase) else text


def phrase(*parts: str) -> Phrase:
    return Phrase("".join(parts), "".join(map(readable, parts)))


def inflected(count: int, singular: str, plural: str) -> Phrase:
    return Phrase(plural, singular if count == 1 else plural)


def counted(count: int, singular: str, plural: str = "") -> Phrase:
    return phrase(f"{count} ", inflected(count, singular, plural or f"{singular}s"))


def byte_size(size: int, *, unit: str = " bytes") -> Phrase:
    """`unit` follows the number in the wording for scripts."""
    return Phrase(f"{size}{unit}", readable_size(size))
