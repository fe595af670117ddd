"""Regression tests for inputs that fuzzing found."""

from __future__ import annotations

import hashlib
from pathlib import Path

import msgspec
import pytest

from raftkv.backup.layout import catalogue
from raftkv.backup.older import format_1
from raftkv.errors import SnapshotDamaged
from raftkv.kv.command import decode_entry, encode, encode_entry
from raftkv.kv.image import MachineState, Page, Section
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Put
from raftkv.storage.snapshot.codec import decode_manifest

MANIFEST = next((Path(__file__).parents[1] / "golden" / "snapshot_1").glob("*.manifest")).read_bytes()
NOT_UTF8, DEEP = b'"\x82"', b"[" * 500_000  # From Python 3.14 on, only the stack limits the depth.


def with_checksum(text: bytes) -> bytes:
    return text + b"\n" + hashlib.sha256(text).hexdigest().encode() + b"\n"


@pytest.mark.parametrize("payload", [NOT_UTF8, DEEP])
def test_malformed_manifest_with_a_valid_checksum_is_corrupt(payload: bytes) -> None:
    text = MANIFEST.partition(b"\n")[0]
    with pytest.raises(SnapshotDamaged):
        decode_manifest(with_checksum(text.replace(b'"1f0c2a77', payload, 1)))
    with pytest.raises(SnapshotDamaged):
        decode_manifest(with_checksum(text[:-1] + b',"added":' + payload))


@pytest.mark.parametrize("payload", [NOT_UTF8, DEEP])
def test_malformed_catalogue_with_a_valid_checksum_is_corrupt(payload: bytes) -> None:
    text = b'{"cluster":' + payload
    with pytest.raises(SnapshotDamaged):
        catalogue.decode(text + b"\n" + hashlib.sha256(text).hexdigest().encode())
    digest = hashlib.sha256(b"s/1\n" + text).hexdigest()[:32].encode()
    with pytest.raises(SnapshotDamaged):
        format_1.catalogues({"s/1": text + b"\n" + digest})


def test_command_with_a_deeply_nested_field_is_rejected() -> None:
    put = msgspec.msgpack.decode(encode(Put(b"a", b"1")))
    deep = msgspec.msgpack.encode([*put, None])[:-1] + b"\x91" * 500_000 + b"\xc0"
    with pytest.raises(ValueError, match="unreadable command"):
        decode_entry(encode_entry(0, [deep]))


def test_outcome_queue_without_a_matching_outcome_is_rejected() -> None:
    for name in (b"cnobody", b"nobody"):
        pages = [Page(Section.QUEUE, [bytes(16) + (b"c" if name[:1] == b"c" else b"p")], [name])]
        with pytest.raises(ValueError, match="queue of outcomes"):
            Machine.load(MachineState(9, 99, 0, 0), pages)
