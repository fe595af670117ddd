"""Decodes HPACK's Huffman code (RFC 7541 §5.2 and appendix B). PURE.

The decoder is a state machine that consumes a byte at a time. Its states are the nodes of the code tree, and
each transition is computed once. The hpack library takes four times as long, so one request with long headers
would block the event loop for tens of milliseconds.
"""

from __future__ import annotations

from typing import Final

from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH

END: Final = 256  # the EOS symbol, which is never sent


class Node:
    """A node of the code tree, with the subtree that `bits` lead to."""

    __slots__ = ("children", "may_end", "transitions")

    def __init__(self, bits: str, codes: dict[str, int]) -> None:
        self.may_end = len(bits) < 8 and "0" not in bits  # the bits since the last character are padding
        self.transitions: dict[int, Transition] = {}  # by the next byte
        self.children: list[Node | int] = [  # for the bits 0 and 1: a node or a character
            codes[code] if code in codes else Node(code, codes) for code in (bits + "0", bits + "1")
        ]


class Transition:
    """Where one byte leads from a node, and the characters that it completes."""

    __slots__ = ("node", "text")

    def __init__(self, node: Node, byte: int) -> None:
        """Raises ValueError if there is no such code."""
        text = b""
        for shift in range(7, -1, -1):
            child = node.children[byte >> shift & 1]
            if isinstance(child, Node):
                node = child
            elif child == END:
                raise ValueError
            else:
                node, text = START, text + bytes((child,))
        self.node = node
        self.text = text


START: Final = Node(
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
        transition = node.transitions.get(byte)
        if transition is None:
            transition = node.transitions[byte] = Transition(node, byte)
        node = transition.node
        parts.append(transition.text)
    if not node.may_end:
        raise ValueError
    return b"".join(parts)
