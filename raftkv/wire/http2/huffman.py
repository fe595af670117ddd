"""Huffman's code for headers (RFC 7541 §5.2 and appendix B). PURE.

It is decoded a byte at a time: from each place in the tree of codes, a byte leads over some whole characters
to another place. Each such step is worked out once. hpack's decoder takes four times as long, and one request
with long headers would hold up everything else for tens of milliseconds.
"""

from __future__ import annotations

from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH

END = 256  # stands for the end of the text, and is never sent


class Place(dict[int, tuple["Place", bytes]]):
    """Maps the next byte to the place where it leads, and the characters on the way."""

    __slots__ = ("_next", "may_end")

    def __init__(self, *, may_end: bool = False) -> None:
        """`may_end`: the bits since the last character are ones, and fewer than 8."""
        self.may_end = may_end
        self._next: list[Place | int] = []  # for a 0 and a 1: another place, or a character

    def __missing__(self, byte: int) -> tuple[Place, bytes]:
        """Raises ValueError if there is no such code."""
        place, text = self, b""
        for shift in range(7, -1, -1):
            found = place._next[byte >> shift & 1]
            if found == END:
                raise ValueError
            if isinstance(found, int):
                place, text = START, text + bytes((found,))
            else:
                place = found
        self[byte] = place, text
        return place, text

    @classmethod
    def after(cls, bits: str, codes: dict[str, int]) -> Place:
        """The place that these bits lead to, with everything behind it."""
        place = cls(may_end=len(bits) < 8 and "0" not in bits)
        for each in (bits + "0", bits + "1"):
            place._next.append(codes[each] if each in codes else cls.after(each, codes))
        return place


START = Place.after(
    "",
    {
        format(code, f"0{length}b"): character
        for character, (code, length) in enumerate(zip(REQUEST_CODES, REQUEST_CODES_LENGTH, strict=True))
    },
)


def decode(data: bytes) -> bytes:
    """Raises ValueError."""
    place, parts = START, []
    for byte in data:
        place, text = place[byte]
        parts.append(text)
    if not place.may_end:
        raise ValueError
    return b"".join(parts)
