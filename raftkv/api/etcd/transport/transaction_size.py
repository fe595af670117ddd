"""Counts the operations of an encoded `TxnRequest`, so that an oversized one is never decoded. PURE.

An empty operation has two bytes on the wire, and takes many times that once it is decoded. `encoding.py`
explains tags and wire types.
"""

from __future__ import annotations

from typing import Final

_VARINT, _WITH_LENGTH = 0, 2
_FIXED_BYTES: Final = {1: 8, 5: 4}  # by wire type. The start and the end of a group have no payload.
_VARINT_BYTES_MAX: Final = 10
_BRANCHES: Final = (2, 3)  # TxnRequest.success and failure
_NESTED: Final = (4,)  # RequestOp.request_txn
_FIELDS_PER_OPERATION: Final = 2  # one in its `TxnRequest`, and one in its `RequestOp`
_FIELD_BYTES_MIN: Final = 2


def is_oversized(message: bytes, operations_max: int) -> bool:
    """Whether the request has more fields than `operations_max` operations need, at any depth. Unknown and
    repeated fields count too, which bounds the time. A malformed request is left to the decoder."""
    fields_left = _FIELDS_PER_OPERATION * operations_max
    if len(message) <= _FIELD_BYTES_MIN * fields_left:
        return False
    at = 0
    ends = [len(message)]  # of the messages that contain `at`: a TxnRequest, a RequestOp, and so on in turn
    try:
        while at < len(message):
            if not fields_left:
                return True
            fields_left -= 1
            while at >= ends[-1]:
                ends.pop()
            tag, at = _read_varint(message, at)
            number, wire_type = divmod(tag, 8)
            if wire_type == _VARINT:
                _, at = _read_varint(message, at)
            elif wire_type == _WITH_LENGTH:
                length, at = _read_varint(message, at)
                if number in (_BRANCHES if len(ends) % 2 else _NESTED):
                    ends.append(at + length)
                else:
                    at += length
            else:
                at += _FIXED_BYTES.get(wire_type, 0)
    except ValueError:
        return False
    return False


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Returns the number at this offset, and the offset after it. Raises ValueError if it does not end."""
    number = 0
    for count, byte in enumerate(data[at : at + _VARINT_BYTES_MAX]):
        number |= (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return number, at + count + 1
    raise ValueError("a varint is truncated or too long")
