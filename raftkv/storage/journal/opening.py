"""Opens a journal at startup: recovers its log, and makes that durable before anything relies on it. Blocks.

Startup can't trust what it reads: after a failed sync, the page cache may differ from the disk. So startup
copies the log into a new segment and syncs it. A clean-shutdown marker could avoid the copy, but it would add
a second recovery path.

Only the end of a long log is copied, and the older entries go to an `Overflow`, which applies them and saves
the result as a snapshot. If the disk has no space for that, the last segment is rewritten in place
(`in_place.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack

from raftkv.errors import DiskFull
from raftkv.storage.encryption import DiskKeys
from raftkv.storage.journal.batch import Group
from raftkv.storage.journal.disk import Disk, Volume
from raftkv.storage.journal.in_place import Layout
from raftkv.storage.journal.record import (
    INDEX,
    KIND_ENTRY,
    KIND_RESET,
    encode_commit_hint,
    encode_hard_state,
    payload_head,
)
from raftkv.storage.journal.recovery import Recovered, recover
from raftkv.storage.journal.replay import Overflow
from raftkv.storage.journal.segment_header import JOURNAL_ID_BYTES, UNFINISHED_SUFFIX
from raftkv.storage.journal.segments import NO_ENTRIES
from raftkv.storage.journal.writer import Writer, journal_failure

IMAGE_FRAME_BYTES = 1024 * 1024  # the size of the copy's frames, each of which is fast to encode


def open_journal(
    disk: Volume,
    *,
    segment_bytes_max: int,
    clock: Callable[[], float],
    draw_id: Callable[[int], bytes],
    keys: DiskKeys,
    overflow: Overflow | None,
) -> tuple[Recovered, Writer]:
    """Returns the journal's content, and a writer that continues it. After an error, `disk` is closed."""
    on_failure = ExitStack()

    def prepare_writer(recovered: Recovered) -> Writer:
        """Also deletes the segments that a crash left unfinished, which frees their space."""
        writer = Writer(
            disk,
            journal_id=recovered.journal_id or draw_id(JOURNAL_ID_BYTES),
            number=recovered.next_number,
            sequence=recovered.next_sequence,
            segment_bytes_max=segment_bytes_max,
            clock=clock,
            keys=keys,
            random_salt=draw_id,
        )
        on_failure.callback(writer.close)
        writer.remove([name for name in recovered.ours if name.endswith(UNFINISHED_SUFFIX)])
        return writer

    with on_failure:
        on_failure.callback(disk.close)
        disk.lock()
        recovered = read_all(disk, keys, overflow)
        if overflow is not None:
            overflow.accept(recovered.entries, has_journal=recovered.journal_id is not None)
        writer = prepare_writer(recovered)
        try:
            _copy_log(writer, recovered, overflow)
        except DiskFull:
            if writer.has_failed:
                raise
            # The log is read again, because the first read left out the entries that went to `overflow`.
            layout = Layout()
            recovered = read_all(disk, keys, layout=layout)
            if not layout.can_resume(keys):
                raise
            writer = prepare_writer(recovered)
            layout.resume(writer, recovered)
        on_failure.pop_all()
    return recovered, writer


def read_all(
    disk: Disk, keys: DiskKeys, overflow: Overflow | None = None, layout: Layout | None = None
) -> Recovered:
    """Reads the journal and writes nothing. Raises JournalDamaged, JournalFailed, ConfigError."""
    on_segment, on_frame = (None, None) if layout is None else (layout.add_segment, layout.add_frame)
    try:
        return recover(disk.names(), disk.read, on_segment, on_frame, keys, overflow)
    except OSError as error:
        raise journal_failure(error, disk.directory, "reading the journal", needed_bytes=0) from error


def _copy_log(writer: Writer, recovered: Recovered, overflow: Overflow | None) -> None:
    """The order makes this crash-safe: first the snapshot, then the copy, and only then the deletions."""
    if overflow is not None:
        overflow.commit()
    last_index = recovered.entries[-1][INDEX] if recovered.entries else NO_ENTRIES
    writer.begin(list(_image(recovered)), last_index)
    writer.remove([name for name in recovered.ours if not name.endswith(UNFINISHED_SUFFIX)])


def _image(recovered: Recovered) -> Iterator[Group]:
    """Encodes the state that startup retains, in frames of about `IMAGE_FRAME_BYTES`."""
    parts = [
        encode_hard_state(recovered.term, recovered.voted_for),
        encode_commit_hint(recovered.commit_index),
    ]
    count, size = len(parts), 0
    for number, (payload, index, term) in enumerate(recovered.entries):
        kind = KIND_RESET if number == 0 else KIND_ENTRY
        parts += (payload_head(kind, index, term, len(payload)), payload)
        count += 1
        size += len(payload)
        if size >= IMAGE_FRAME_BYTES:
            yield Group(parts, count)
            parts, count, size = [], 0, 0
    if parts:
        yield Group(parts, count)
