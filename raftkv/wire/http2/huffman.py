"""Decodes HPACK's Huffman code (RFC 7541 §5.2 and appendix B). PURE.

The decoder is a state machine that consumes a byte at a time. Its states are the nodes of the code tree, and
each transition is computed once. The hpack library takes four times as long, so one request with long headers
would block the event loop for tens of milliseconds.
"""

from __future__ import annotations

from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH

END = 256  # the EOS symbol, which is never sent


class Node(dict[int, tuple["Node", bytes]]):
    """A node of the code tree. Maps the next byte to the next node and the decoded characters."""

    __slots__ = ("_next", "may_end")

    def __init__(self, *, may_end: bool = False) -> None:
        """`may_end`: the bits since the last character are ones, and fewer than 8."""
        self.may_end = may_end
        self._next: list[Node | int] = []  # the children for bits 0 and 1: a node or a character

    def __missing__(self, byte: int) -> tuple[Node, bytes]:
        """Raises ValueError if there is no such code."""
        node, text = self, b""
        for shift in range(7, -1, -1):
            transition = node._next[byte >> shift & 1]
            if transition == END:
                raise ValueError
            if isinstance(transition, int):
                node, text = START, text + bytes((transition,))
            else:
                node = transition
        self[byte] = node, text
        return node, text

    @classmethod
    def after(cls, bits: str, codes: dict[str, int]) -> Node:
        """Builds the subtree that these bits lead to."""
        node = cls(may_end=len(bits) < 8 and "0" not in bits)
        for prefix in (bits + "0", bits + "1"):
            node._next.append(codes[prefix] if prefix in codes else cls.after(prefix, codes))
        return node


START = Node.after(
    "",
    {
        format(code, f"0{length}b"): character
        for character, (code, length) in enumerate(zip(REQUEST_CODES, REQUEST_CODES_LENGTH, strict=True))
    },
)


def decode(data: bytes) -> bytes:
    """Raises ValueError."""
    node, parts = START, []
    for byte in data:
        node, text = node[byte]
        parts.append(text)
    if not node.may_end:
        raise ValueError
    return b"".join(parts)
