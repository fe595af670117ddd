"""How a replica reads the keys under its prefix. `test_objects.py` writes them through a node."""

from __future__ import annotations

import pytest

from raftkv.client import Change, Item
from raftkv.objects import ReplicaError
from raftkv.objects.log import Chunk, Contents, Entry, LogParser

LOG = LogParser("app/")


def listing(values: dict[str, bytes]) -> list[Change]:
    """Returns the keys as a node lists them: in the order of their bytes."""
    items = (Item("app/" + key, values[key], "text/plain", 1, 1, 1) for key in sorted(values))
    return [Change(1, "put", item.key, item) for item in items]


def checkpoint(segment: int, chunks: list[bytes]) -> dict[str, bytes]:
    return {f"checkpoints/{segment:012}/{n}-of-{len(chunks)}": chunk for n, chunk in enumerate(chunks, 1)}


def segment(number: int, *ids: str) -> dict[str, bytes]:
    entries = {f"log/{number:012}/{id}": b"calls/1\n" + id.encode() for id in ids}
    return {"segment": b"%d" % number, f"log/{number:012}": " ".join(ids).encode(), **entries}


def test_the_chunks_of_a_checkpoint_are_joined_in_the_order_of_their_numbers() -> None:
    chunks = [b"<%d>" % number for number in range(12)]  # The key of chunk 10 sorts before that of chunk 2.

    assert LOG.contents_of(listing(checkpoint(2, chunks) | segment(2))).checkpoint == b"".join(chunks)


def test_the_newest_complete_checkpoint_counts_and_entries_keep_their_stored_order() -> None:
    values = (
        checkpoint(2, [b"oldest"]) | checkpoint(3, [b"com", b"plete"]) | checkpoint(4, [b"in", b"complete"])
    )
    del values[f"checkpoints/{4:012}/1-of-2"]
    values |= segment(2, "replaced") | segment(3, "z", "a") | segment(4, "m")

    entries = [Entry(3, "z", [b"z"]), Entry(3, "a", [b"a"]), Entry(4, "m", [b"m"])]
    assert LOG.contents_of(listing(values)) == Contents(b"complete", 3, entries)


def test_an_empty_prefix_is_an_empty_log() -> None:
    assert LOG.contents_of([]) == Contents(None, 1, [])


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        ("segment", None, "app/segment is missing or wrong"),
        ("segment", b"two", "app/segment is not a number"),
        ("segment", b"3", "segment 3 is missing"),
        (f"log/{1:012}", None, "segment 1 is missing"),
        (f"log/{2:012}", b"b \xff", "entry \ufffd of segment 2 is missing"),
        (f"log/{2:012}/b", None, "entry b of segment 2 is missing"),
        (f"log/{2:012}/b", b"calls/2\nb", "entry b of segment 2 has an unknown format"),
        (f"log/{2:012}/b", b"", "entry b of segment 2 has an unknown format"),
    ],
)
def test_a_damaged_log_is_refused_with_its_cause(key: str, value: bytes | None, message: str) -> None:
    values = segment(1, "a") | segment(2, "b") | {key: value}

    with pytest.raises(ReplicaError, match=f"^the log under 'app/' is damaged: {message}$"):
        LOG.contents_of(listing({key: value for key, value in values.items() if value is not None}))


def test_chunks_are_found_among_other_changes() -> None:
    changes = listing(checkpoint(2, [b"1234", b"5"]) | segment(2, "a"))

    assert list(LOG.chunks_in(changes)) == [Chunk(2, 1, 2, b"1234"), Chunk(2, 2, 2, b"5")]


def test_a_disputed_checkpoint_counts_only_if_the_log_before_it_is_gone() -> None:
    values = checkpoint(2, [b"agreed"]) | checkpoint(3, [b"doubtful"]) | segment(2, "a") | segment(3, "b")
    values[f"checkpoints/{3:012}/disputed"] = b"a reason"

    assert LOG.contents_of(listing(values)).checkpoint == b"agreed"
    del values[f"log/{2:012}"]
    assert LOG.contents_of(listing(values)).checkpoint == b"doubtful"
