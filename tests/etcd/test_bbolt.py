"""Database files that bbolt can leave behind, but that our writer does not produce."""

import struct

import pytest

from raftkv.api.etcd.snapshot import bbolt
from raftkv.api.etcd.snapshot.bbolt import PAGE_BYTES
from tests.etcd.snapshot_files import database

LEAF, BRANCH, META = 0x02, 0x01, 0x04


def page(number, flags, count, body, page_bytes=PAGE_BYTES):
    return (struct.pack("<QHHI", number, flags, count, 0) + body).ljust(page_bytes, b"\0")


def leaf(number, key, value, page_bytes=PAGE_BYTES):
    return page(number, LEAF, 1, struct.pack("<IIII", 0, 16, len(key), len(value)) + key + value, page_bytes)


def root(number, value, page_bytes=PAGE_BYTES):
    """Returns a root page with one inline bucket, which holds one key."""
    return leaf(number, b"bucket", bytes(16) + leaf(0, b"key", value, page_bytes=0), page_bytes)


def meta(number, *, root, transaction, page_bytes=PAGE_BYTES, magic=0xED0CDAED, version=2):
    fields = struct.pack("<IIIIQQQQQ", magic, version, page_bytes, 0, root, 0, 0, 4, transaction)
    return page(number, META, 0, fields + struct.pack("<Q", bbolt._fnv1a(fields)), page_bytes)


def two_commits(newer_page, page_bytes=PAGE_BYTES, **newer_fields):
    """bbolt writes its two meta pages in turn, and the older one still points at the previous state."""
    metas = {
        1 - newer_page: meta(1 - newer_page, root=2, transaction=6, page_bytes=page_bytes),
        newer_page: meta(newer_page, root=3, transaction=7, page_bytes=page_bytes, **newer_fields),
    }
    return metas[0] + metas[1] + root(2, b"old", page_bytes) + root(3, b"new", page_bytes)


def value_in(data):
    return dict(bbolt.Reader(bytes(data)).items(b"bucket"))[b"key"]


@pytest.mark.parametrize("page_bytes", [1024, 4096, 65536])
@pytest.mark.parametrize("newer_page", [0, 1])
def test_the_meta_page_of_the_newer_transaction_counts(newer_page, page_bytes):
    assert value_in(two_commits(newer_page, page_bytes)) == b"new"


@pytest.mark.parametrize("newer_page", [0, 1])
def test_an_invalid_meta_page_leaves_the_previous_transaction(newer_page):
    torn = bytearray(two_commits(newer_page))
    torn[newer_page * PAGE_BYTES + 40] ^= 1

    assert value_in(torn) == b"old"
    assert value_in(two_commits(newer_page, magic=1)) == b"old"
    assert value_in(two_commits(newer_page, version=3)) == b"old"


def test_data_that_looks_like_a_meta_page_is_not_one():
    assert value_in(two_commits(1) + meta(4, root=2, transaction=99)) == b"new"


@pytest.mark.parametrize(
    ("root_page", "message"),
    [
        (page(3, BRANCH, 1, struct.pack("<IIQ", 16, 0, 3)), "invalid page at byte 12288"),
        (page(3, BRANCH, 1, struct.pack("<IIQ", 16, 0, 4)), "invalid page at byte 16384"),
        (page(3, META, 0, b""), "page at byte 12288 is damaged"),
        (page(3, LEAF, 256, b""), "page at byte 12288 is damaged"),
        (page(3, LEAF, 1, struct.pack("<IIII", 0, 16, 1, PAGE_BYTES - 32)), "page at byte 12288 is damaged"),
    ],
    ids=["cycle", "child beyond the end", "wrong type", "too many elements", "value beyond the end"],
)
def test_a_damaged_tree_is_rejected(root_page, message):
    with pytest.raises(ValueError, match=message):
        bbolt.Reader(two_commits(1)[: 3 * PAGE_BYTES] + root_page)


def pages_of(data):
    """Yields the number, flags, count and overflow of each page, and checks that it is where it says."""
    number = 0
    while number * PAGE_BYTES < len(data):
        header = struct.unpack_from("<QHHI", data, number * PAGE_BYTES)
        assert header[0] == number
        yield header
        number += 1 + header[3]


@pytest.mark.parametrize("value_bytes", [10, 2000, PAGE_BYTES - 34, 9000])
@pytest.mark.parametrize("keys", [2, 3, 5, 301])
def test_every_page_of_a_written_tree_has_two_elements_as_bbolt_requires(keys, value_bytes):
    data = database({b"bucket": {b"%03d" % number: bytes(value_bytes) for number in range(keys)}})

    first, second, freelist, *tree, buckets = pages_of(data)

    assert (first[1:], second[1:], freelist[1:]) == ((META, 0, 0), (META, 0, 0), (0x10, 0, 0))
    assert buckets[1:] == (LEAF, 1, 0)
    assert min(count for _, _, count, _ in tree) >= 2
    assert sum(count for _, flags, count, _ in tree if flags == LEAF) == keys
    assert value_bytes > 10 or not any(overflow for *_, overflow in tree)


def test_the_sequence_of_a_bucket_is_not_part_of_its_root():
    inline = struct.pack("<QQ", 0, 77) + leaf(0, b"key", b"value", page_bytes=0)

    assert value_in(two_commits(1)[: 3 * PAGE_BYTES] + leaf(3, b"bucket", inline)) == b"value"


@pytest.mark.parametrize(("extra_bytes", "overflow"), [(0, 0), (1, 1)])
def test_a_page_overflows_only_when_its_content_does_not_fit(extra_bytes, overflow):
    data = database({b"bucket": {b"k": bytes(PAGE_BYTES - 16 - 16 - 1 + extra_bytes)}})

    assert list(pages_of(data))[3][1:] == (LEAF, 1, overflow)
