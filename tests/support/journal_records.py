"""Encodes journal records, for tests that build frames by hand."""

from raftkv.storage.journal.record import (
    KIND_COMPACT,
    KIND_ENTRY,
    KIND_RESET,
    Carry,
    CommitHint,
    Compact,
    Entry,
    HardState,
    Record,
    Reset,
    Truncate,
    encode_carry,
    encode_commit_hint,
    encode_hard_state,
    encode_truncate,
    payload_head,
)


def encode_record(record: Record) -> bytes:
    """Encodes a record of any kind, including its payload."""
    match record:
        case Entry(index, term, payload):
            return payload_head(KIND_ENTRY, index, term, len(payload)) + payload
        case Compact(index, term, payload):
            return payload_head(KIND_COMPACT, index, term, len(payload)) + payload
        case Reset(index, term, payload):
            return payload_head(KIND_RESET, index, term, len(payload)) + payload
        case HardState(term, voted_for):
            return encode_hard_state(term, voted_for)
        case Truncate(index):
            return encode_truncate(index)
        case CommitHint(index):
            return encode_commit_hint(index)
        case Carry():
            return encode_carry(record)
