"""Tests for the range reader that both APIs share, and for the REST API's cursors."""

import asyncio
from itertools import accumulate
from unittest.mock import patch

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftkv.api.rest.keyspace.ranges import ListedRange
from raftkv.errors import BadRequest
from raftkv.kv.machine import Machine
from raftkv.kv.operations import BeginTerm, Delete, GetRange, Put
from raftkv.service.reads import scans

KEYS = st.text("ab/", min_size=1, max_size=5).map(str.encode)
RANGES = st.builds(
    ListedRange,
    st.text("ab/", max_size=2).map(str.encode),
    st.text("ab/", max_size=3).map(str.encode),
    st.none() | KEYS,
    st.sampled_from([b"", b"/", b"a/"]),
)


def apply(machine, command):
    machine.apply(machine.applied_index + 1, 0, command)


def filled(keys):
    machine = Machine()
    apply(machine, BeginTerm(100_000, 1 << 30, 10**9, 0))
    for key in sorted(keys):
        apply(machine, Put(key, b"v"))
    return machine


def rows_of(keys, wanted):
    rows = set()
    for key in keys:
        if key.startswith(wanted.prefix) and key >= wanted.start and (wanted.end is None or key < wanted.end):
            cut = key.find(wanted.delimiter, len(wanted.prefix)) if wanted.delimiter else -1
            rows.add(key if cut < 0 else key[: cut + len(wanted.delimiter)])
    return sorted(rows)


def read(machine, wanted, cursor=None, pause=lambda: asyncio.sleep(0), **options):
    fold = wanted.fold if wanted.delimiter else None
    with patch.object(scans, "KEYS_PER_STEP", 2):
        return asyncio.run(
            scans.scan(lambda: machine, scans.ScanQuery(*wanted.bounds(cursor), fold=fold, **options), pause)
        )


@given(st.sets(KEYS, max_size=25), RANGES, st.integers(1, 5), st.integers(1, 200), st.booleans())
def test_concatenated_pages_equal_the_range(stored, wanted, limit, bytes_max, in_the_past):
    machine = filled(stored)
    revision = machine.revision if in_the_past else None
    if in_the_past:
        for key in sorted(stored)[::2]:
            apply(machine, Delete(key))
            apply(machine, Put(key + b"a", b"later"))
    collected, cursor = [], None
    for _ in range(30):
        page = read(machine, wanted, cursor, revision=revision, limit=limit, bytes_max=bytes_max)
        assert page.keys or cursor is None, "a cursor promises another row"
        assert len(page.keys) <= limit
        assert sum(list(page.sizes())[:-1]) < bytes_max
        collected += page.keys
        if page.following is None:
            break
        assert len(page.keys) == limit or sum(page.sizes()) >= bytes_max
        cursor = wanted.cursor(page.following)
    assert collected == rows_of(stored, wanted)
    assert not machine.items.has_views


@given(st.sets(KEYS, max_size=25), RANGES, st.lists(KEYS, max_size=10))
def test_writes_between_steps_are_not_visible(stored, wanted, written):
    machine = filled(stored)
    revision = machine.revision

    async def write():
        for key in written:
            apply(machine, Delete(key) if machine.lookup(key) else Put(key, b"later"))

    page = read(machine, wanted, pause=write)
    assert (page.revision, page.keys) == (revision, rows_of(stored, wanted))
    assert not any(record.endswith(b"later") for record in page.records)


@pytest.mark.parametrize("keys_only", [False, True])
@given(st.lists(st.integers(1, 40), max_size=12), st.integers(1, 60))
def test_parts_cover_a_selection_within_their_limits(keys_only, sizes, bytes_max):
    sized, empty = [bytes(size) for size in sizes], [b""] * len(sizes)
    selection = scans.Selection(1, keys=sized if keys_only else empty, records=sized)
    with patch.object(scans, "KEYS_PER_STEP", 4):
        parts = list(selection.parts(bytes_max, keys_only=keys_only))
    assert [part.stop for part in parts] == list(accumulate(len(sizes[part]) for part in parts))
    assert [size for part in parts for size in sizes[part]] == sizes
    assert all(0 < len(sizes[part]) <= 4 and sum(sizes[part][:-1]) < bytes_max for part in parts)


@given(st.text(max_size=60))
@example("AAAA")  # valid base64, so it reaches msgspec
@example("0/")  # not in the URL-safe alphabet
def test_arbitrary_text_is_rejected_as_a_cursor(text):
    with pytest.raises(BadRequest, match="cursor"):
        ListedRange().bounds(text)


@pytest.mark.parametrize("is_historical", [False, True])
async def test_a_sorted_range_considers_the_keys_of_every_step(is_historical, monkeypatch):
    monkeypatch.setattr(scans, "KEYS_PER_STEP", 2)
    machine = filled(b"%04d" % number for number in range(2_500))
    revision = machine.revision if is_historical else None
    apply(machine, Put(b"0000", b"later"))
    query = GetRange(b"", None, 1, 1 << 20, "mod_revision", True)
    newest, count = await scans.select(lambda: machine, query, revision, lambda: asyncio.sleep(0), None)
    assert (list(newest.keys), count) == ([b"2499" if is_historical else b"0000"], 2_500)
