"""Decodes header blocks with HPACK (RFC 7541). PURE (no I/O).

A block refers to fields by their index in a table, and may add fields to that table. So the decoder must see
every block of a connection, in order. The first byte of each representation says what it is (§6):

    1xxxxxxx   the field at index x
    01xxxxxx   a literal field, which is added to the table
    001xxxxx   the table's new size
    000?xxxx   a literal field for this block only

In a literal, x is the index of its name, or 0 if the name follows. If all bits of x are set, the number
continues in the next bytes.

The hpack library takes 80 µs to decode the block of a gRPC call with a timeout, and this decoder takes 10.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH
from hpack.table import HeaderTable

from raftkv.api.wire.http2.frames import COMPRESSION_ERROR, ENHANCE_YOUR_CALM, Http2Error

TABLE_BYTES_MAX: Final = 4096  # the default size of a client's dynamic table
FIELD_OVERHEAD: Final = 32  # what a field counts beyond its name and value (§4.1)
INTEGER_BYTES_MAX: Final = 4  # the length after the first byte; no valid integer needs more
_EOS: Final = 256  # the Huffman code's last symbol, which is never sent

# The patterns in the table above, each with the mask of its x.
_INDEXED: Final = 0x80
_INDEXED_MASK: Final = 0x7F
_ADDED: Final = 0x40
_ADDED_MASK: Final = 0x3F
_NEW_SIZE: Final = 0x20
_NEW_SIZE_MASK: Final = 0x1F
_NOT_ADDED_MASK: Final = 0x0F


class Field(NamedTuple):
    name: bytes
    value: bytes
    size: int  # as the RFC counts it (§4.1)


# Indexes begin at 1, so an empty field stands at 0.
STATIC: Final = tuple(
    Field(name, value, len(name) + len(value) + FIELD_OVERHEAD)
    for name, value in ((b"", b""), *HeaderTable.STATIC_TABLE)
)
_STATIC_END: Final = len(STATIC)


class Table:
    """The static table and one client's dynamic table (§2.3), and the decoder that maintains them."""

    def __init__(self, list_bytes_max: int) -> None:
        """`list_bytes_max` bounds all headers of a block, since a few bytes can stand for many."""
        self._list_bytes_max = list_bytes_max
        self._fields = list(STATIC)  # by index, so the dynamic ones follow, the newest first
        self._bytes = 0  # the total size of the dynamic fields
        self._bytes_max = TABLE_BYTES_MAX
        # Counts changes to the table. After each, the same block may decode to other headers.
        self.changes = 0

    def decode(self, block: bytes) -> tuple[list[Field], int]:
        """Returns the headers and their size. Raises Http2Error, after which the connection must end, since
        the table may be wrong."""
        fields = self._fields
        decoded: list[Field] = []
        at, end, size = 0, len(block), 0
        try:
            while at < end:
                first = block[at]
                if _INDEXED < first < 0xFF:  # Most fields are an index that fits this byte.
                    field = fields[first - _INDEXED]
                    at += 1
                elif _NEW_SIZE <= first < _ADDED:
                    if decoded:
                        raise _compression_error("the table changes its size within a block")
                    maximum, at = _integer(block, at, _NEW_SIZE_MASK)
                    self._resize(maximum)
                    continue
                else:
                    field, at = self._decode_field(block, at, first)
                size += field.size
                if size > self._list_bytes_max:
                    raise Http2Error(
                        ENHANCE_YOUR_CALM, f"the headers have more than {self._list_bytes_max} bytes"
                    )
                decoded.append(field)
        except IndexError:
            raise _compression_error("it ends too early, or names a field that is not in the table") from None
        return decoded, size

    def _decode_field(self, block: bytes, at: int, first: int) -> tuple[Field, int]:
        """Returns the field at `at` and its end offset, and adds it to the table if the client says so."""
        fields = self._fields
        if first & _INDEXED:
            index, at = _integer(block, at, _INDEXED_MASK)
            if not index:
                raise IndexError
            return fields[index], at
        index, at = _integer(block, at, _ADDED_MASK if first & _ADDED else _NOT_ADDED_MASK)
        if index:
            name = fields[index].name
        else:
            name, at = _string(block, at)
        value, at = _string(block, at)
        field = Field(name, value, len(name) + len(value) + FIELD_OVERHEAD)
        if first & _ADDED:
            self.changes += 1
            fields.insert(_STATIC_END, field)
            self._bytes += field.size
            self._shrink()
        return field, at

    def _resize(self, maximum: int) -> None:
        if maximum > TABLE_BYTES_MAX:
            raise _compression_error(f"the table may have at most {TABLE_BYTES_MAX} bytes")
        self.changes += 1
        self._bytes_max = maximum
        self._shrink()

    def _shrink(self) -> None:
        while self._bytes > self._bytes_max:
            self._bytes -= self._fields.pop().size


def _integer(block: bytes, at: int, maximum: int) -> tuple[int, int]:
    """Returns the integer at `at` and its end offset (§5.1). `maximum` is the mask of its prefix."""
    value = block[at] & maximum
    at += 1
    if value < maximum:
        return value, at
    for shift in range(0, 7 * INTEGER_BYTES_MAX, 7):
        byte = block[at]
        at += 1
        value += (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
    raise _compression_error("an integer is too large")


def _string(block: bytes, at: int) -> tuple[bytes, int]:
    """Returns the string at `at` and its end offset (§5.2)."""
    is_huffman, size = block[at] >= 0x80, block[at] & 0x7F
    if size < 0x7F:
        at += 1
    else:
        size, at = _integer(block, at, 0x7F)
    end = at + size
    if end > len(block):
        raise IndexError
    text = block[at:end]
    if not is_huffman:
        return text, end
    try:
        return _decode_huffman(text), end
    except ValueError:
        raise _compression_error("a string is not valid Huffman code") from None


def _compression_error(reason: str) -> Http2Error:
    return Http2Error(COMPRESSION_ERROR, f"a header block can't be read: {reason}")


def _decode_huffman(data: bytes) -> bytes:
    """Decodes a string in Huffman code (§5.2 and appendix B). Raises ValueError.

    This is a state machine that consumes a byte at a time. Its states are the nodes of the code tree, and
    each transition is computed once. The hpack library takes four times as long, so one request with long
    headers would block the event loop for tens of milliseconds.
    """
    node, parts = _ROOT, []
    for byte in data:
        transition = node.transitions.get(byte)
        if transition is None:
            transition = node.transitions[byte] = _Transition(node, byte)
        node = transition.node
        parts.append(transition.text)
    if not node.may_end:
        raise ValueError
    return b"".join(parts)


class _Node:
    """A node of the Huffman code's tree, with the subtree that `bits` lead to."""

    __slots__ = ("children", "may_end", "transitions")

    def __init__(self, bits: str, codes: dict[str, int]) -> None:
        self.may_end = len(bits) < 8 and "0" not in bits  # the bits since the last character are padding
        self.transitions: dict[int, _Transition] = {}  # keyed by the next byte
        self.children: list[_Node | int] = [  # for the bits 0 and 1: a node or a character
            codes[code] if code in codes else _Node(code, codes) for code in (bits + "0", bits + "1")
        ]


class _Transition:
    """Where one byte leads from a node, and the characters that it completes."""

    __slots__ = ("node", "text")

    def __init__(self, node: _Node, byte: int) -> None:
        """Raises ValueError if there is no such code."""
        text = b""
        for shift in range(7, -1, -1):
            child = node.children[byte >> shift & 1]
            if isinstance(child, _Node):
                node = child
            elif child == _EOS:
                raise ValueError
            else:
                node, text = _ROOT, text + bytes((child,))
        self.node = node
        self.text = text


_ROOT: Final = _Node(
    "",
    {
        format(code, f"0{length}b"): character
        for character, (code, length) in enumerate(zip(REQUEST_CODES, REQUEST_CODES_LENGTH, strict=True))
    },
)
