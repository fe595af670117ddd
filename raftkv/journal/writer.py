"""Writes the journal's segments. Except for `begin_append`, it blocks, and runs on an executor thread.

The order of operations makes it crash-safe:
- A new segment has an unfinished name at first. It is filled with its first frames, synced and renamed, and
  the directory is synced. Only then does anything in it count.
- Each frame is synced before the next one is written.
- Segments are deleted one by one, oldest first, with a sync of the directory after each. So there is never a
  gap.

A failed call is never retried, because the kernel may have dropped the data and may report the next sync as
successful ("Can Applications Recover from fsync Failures?", USENIX ATC 2020). The journal object can't be
used afterwards. The exception is a lack of space for a new segment, because nothing has been written then.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass

from raftkv.encryption import SALT_BYTES, DiskKeys, encrypted_bytes, key_id
from raftkv.errors import READMIT, DiskFull, JournalFailed
from raftkv.journal.disk import File, NoInodes, Volume, is_full
from raftkv.journal.frame import (
    FRAME_HEAD_BYTES,
    FRAME_OVERHEAD_BYTES,
    SECTOR_BYTES,
    encode_frame,
    encode_frame_at,
)
from raftkv.journal.segment_header import (
    HEADER_BYTES,
    HEADER_BYTES_MAX,
    BodyCipher,
    Encryption,
    SegmentHeader,
    encode_header,
    segment_name,
    unfinished_name,
)

GROUP_BYTES_MAX = 1 << 31  # half of a frame's limit, which leaves room for a carried state
WRITING_FRAME = "writing a frame"
# On a disk that is nearly full, a segment takes only a share of what is left, and can be deleted sooner.
FREE_SHARE_DIVISOR = 8
SHRUNK_DIVISOR = 64  # how many times smaller than usual a segment may be


class Group:
    """Encoded records that become one frame."""

    __slots__ = ("frame_bytes", "parts", "record_count")

    def __init__(self, parts: Sequence[bytes], record_count: int) -> None:
        self.parts = parts
        self.record_count = record_count
        self.frame_bytes = FRAME_OVERHEAD_BYTES + sum(map(len, parts))


@dataclass(slots=True)
class Segment:
    number: int
    bytes: int
    needed_index: int  # the highest index of an entry in it that the log may still need


class Writer:
    """Owns the segment files. One write runs at a time, so it needs no lock."""

    def __init__(
        self,
        disk: Volume,
        *,
        journal_id: bytes,
        number: int,
        sequence: int,
        segment_bytes_max: int,
        clock: Callable[[], float],
        keys: DiskKeys,
        draw_salt: Callable[[int], bytes],
    ) -> None:
        self.segments: list[Segment] = []  # oldest first; the last one is written to
        self.disk_bytes = 0  # of all segments
        self.spaces_frames = True  # see "Spaced bodies" in `frame.py`
        self.sync_count = 0
        self.sync_seconds_last = 0.0
        self._disk = disk
        self._journal_id = journal_id
        self._next_number = number  # of a segment
        self._next_sequence = sequence  # of a frame
        self._segment_bytes_max = segment_bytes_max
        self._clock = clock
        self._key = keys.newest
        self._draw_salt = draw_salt
        self._failure: JournalFailed | None = None  # Once set, it stays, and every write raises.

        # The segment that is written to.
        self._file: File | None = None  # None before `begin` or `resume`, and after `close`
        self._cipher: BodyCipher | None = None  # None without encryption
        self._seed = 0  # for its checksums
        self._offset = 0  # where its next frame begins
        self._limit = 0  # A frame that would end beyond this offset goes into a new segment.

    def begin(self, groups: Sequence[Group], last_index: int) -> None:
        """Writes a segment that restarts the journal with `groups`, and supersedes all older segments."""
        self._publish(groups, anew=True)
        self.segments[-1].needed_index = last_index

    def resume(self, segments: list[Segment], last: SegmentHeader, end: int) -> None:
        """Continues with the existing segments, which needs no space. The frames of the `last` end at `end`.

        Its final frame may be in the page cache only, or torn. So the whole file is written again in place,
        with zeros after `end`. That can't harm a synced frame, whose sectors get the bytes that they have.
        """
        name = segment_name(last.number)
        with self._fail_on_error(f"rewriting {name}"):
            data = self._disk.read(name)
            self._file = file = self._disk.reopen(name)
            # The head of a torn frame goes last, because only the head explains the bytes after it.
            head_end = min(end + FRAME_HEAD_BYTES, len(data))
            file.write(0, data[:head_end].ljust(len(data), b"\0"))
            self._sync(file)
            file.write(end, bytes(head_end - end))
            self._sync(file)
            self._disk.sync_directory()
        self.segments = segments
        self.disk_bytes = sum(segment.bytes for segment in segments)
        self._next_number, self._seed, self._offset = last.number + 1, last.seed, end
        # An encrypted segment is not continued, since its next frame would reuse the nonce of a torn one.
        self._limit = last.preallocated_bytes if last.encryption is None else 0

    @property
    def has_failed(self) -> bool:
        return self._failure is not None

    def append(self, group: Group, carry: Callable[[], bytes], *, minimal: bool = False) -> None:
        """Writes one group commit, which is on disk when this returns. `carry` encodes the state before it,
        with which a new segment begins. With `minimal`, such a segment has no room for further frames. After
        DiskFull it may be called again, unless `has_failed`."""
        size = group.frame_bytes
        if size > GROUP_BYTES_MAX:
            raise self._fail(JournalFailed(f"a group commit of {size} bytes is more than a frame can hold"))
        frame = self._next_frame(group)
        if frame is None:
            self._publish(
                [Group((carry(), *group.parts), group.record_count + 1)], anew=False, minimal=minimal
            )
            return
        with self._fail_on_error(WRITING_FRAME, len(frame)):
            assert self._file is not None
            self._file.write(self._offset, frame)
            self._sync(self._file)
        self._frame_is_on_disk(frame)

    def begin_append(self, group: Group, done: Callable[[JournalFailed | None], None]) -> bool:
        """Starts an `append` without blocking. `done` is called with None once the group commit is durable,
        or with the error. Returns False if the caller must use `append` instead."""
        frame = self._next_frame(group)
        if frame is None:
            return False
        started = self._clock()

        def synced(error: OSError | None) -> None:
            if error is None:
                self._note_sync(started)
                self._frame_is_on_disk(frame)
                done(None)
            else:
                done(self._fail_with_os_error(error, WRITING_FRAME, len(frame)))

        self._check_usable()
        assert self._file is not None
        try:  # This is `_fail_on_error`, without the cost of a generator for each write.
            self._file.write(self._offset, frame)
            return self._file.begin_sync(synced)
        except OSError as error:
            raise self._fail_with_os_error(error, WRITING_FRAME, len(frame)) from error

    def note_truncation(self, index: int) -> None:
        """A truncation from `index` is on disk, so entries at or above it in earlier frames are no longer
        needed."""
        for segment in self.segments:
            segment.needed_index = min(segment.needed_index, index - 1)

    def note_entries(self, index: int) -> None:
        """Records that the frame just written holds entries up to `index`."""
        self.segments[-1].needed_index = max(self.segments[-1].needed_index, index)

    def can_delete(self, compacted_index: int) -> bool:
        """Whether the oldest segment is closed, and has no entry that a log starting at that index needs.
        The entry at that index does not count, because the record of the compaction repeats it."""
        return len(self.segments) > 1 and self.segments[0].needed_index <= compacted_index

    def delete_oldest(self) -> None:
        name = segment_name(self.segments[0].number)
        with self._fail_on_error(f"deleting {name}"):
            self._disk.unlink(name)
            self._disk.sync_directory()
        self.disk_bytes -= self.segments.pop(0).bytes

    def remove(self, names: Sequence[str]) -> None:
        """Deletes files that nothing depends on, in any order."""
        with self._fail_on_error("deleting superseded segments"):
            for name in names:
                self._disk.unlink(name)
            if names:
                self._disk.sync_directory()

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def _publish(self, groups: Sequence[Group], *, anew: bool, minimal: bool = False) -> None:
        """Creates the next segment with these frames, in the order that the module docstring gives."""
        content_bytes = HEADER_BYTES if self._key is None else HEADER_BYTES_MAX
        content_bytes += sum(map(self._frame_bytes, groups))
        name = segment_name(self._next_number)
        with self._fail_on_error(f"making {name}", content_bytes):
            size = _whole_sectors(content_bytes if minimal else max(content_bytes, self._affordable_bytes()))
        file, preallocated = self._allocate(size)
        with self._fail_on_error(f"making {name}", size):
            self.close()
            self._file = file
            self._fill(file, groups, anew=anew, preallocated_bytes=size if preallocated else 0)
            self._sync(file)
            self._disk.rename(unfinished_name(self._next_number), name)
            self._disk.sync_directory()
        file_bytes = size if preallocated else content_bytes
        self.segments.append(Segment(self._next_number, file_bytes, needed_index=0))
        self.disk_bytes += file_bytes
        self._limit = size
        self._next_number += 1

    def _affordable_bytes(self) -> int:
        usual = self._segment_bytes_max
        return min(usual, max(self._disk.free_bytes() // FREE_SHARE_DIVISOR, usual // SHRUNK_DIVISOR))

    def _allocate(self, size: int) -> tuple[File, bool]:
        """Creates the next segment's file, and returns whether it is preallocated."""
        name, action = unfinished_name(self._next_number), f"making {segment_name(self._next_number)}"
        try:
            with ExitStack() as on_failure:
                file = on_failure.enter_context(closing(self._disk.create(name)))
                on_failure.callback(self._disk.unlink, name)
                preallocated = file.preallocate(size)
                on_failure.pop_all()
        except OSError as error:
            failure = journal_failure(error, self._disk.directory, action, size)
            if not is_full(error):  # A lack of space leaves nothing in doubt, so the caller may try again.
                self._fail(failure)
            raise failure from error
        return file, preallocated

    def _fill(self, file: File, groups: Sequence[Group], *, anew: bool, preallocated_bytes: int) -> None:
        """Writes the header and the first frames. They need no spaced bodies, because they can't be torn
        once the file has its name."""
        encryption = None if self._key is None else Encryption(key_id(self._key), self._draw_salt(SALT_BYTES))
        header = SegmentHeader(
            journal_id=self._journal_id,
            number=self._next_number,
            first_sequence=self._next_sequence,
            settled_sequence=self._next_sequence + len(groups) - 1,
            anew=anew,
            preallocated_bytes=preallocated_bytes,
            encryption=encryption,
        )
        self._seed = header.seed
        self._cipher = None if self._key is None else BodyCipher(self._key, header)
        file.write(0, encode_header(header))
        self._offset = header.bytes
        for group in groups:
            frame = encode_frame(self._seed, self._next_sequence, group.record_count, self._body(group))
            file.write(self._offset, frame)
            self._offset += len(frame)
            self._next_sequence += 1

    def _next_frame(self, group: Group) -> bytes | None:
        """Returns None if the frame does not fit in the current segment."""
        content = self._seed, self._next_sequence, group.record_count, self._body(group)
        frame = encode_frame_at(self._offset, *content) if self.spaces_frames else encode_frame(*content)
        return frame if self._offset + len(frame) <= self._limit else None

    def _frame_is_on_disk(self, frame: bytes) -> None:
        self._offset += len(frame)
        self._next_sequence += 1

    def _body(self, group: Group) -> Sequence[bytes]:
        """Returns the next frame's body as it is stored on disk."""
        if self._cipher is None:
            return group.parts
        return [self._cipher.encrypt(self._next_sequence, group.record_count, group.parts)]

    def _frame_bytes(self, group: Group) -> int:
        """Returns the frame's size in a new segment."""
        size = sum(map(len, group.parts))
        return FRAME_OVERHEAD_BYTES + (size if self._key is None else encrypted_bytes(size))

    def _sync(self, file: File) -> None:
        started = self._clock()
        file.sync()
        self._note_sync(started)

    def _note_sync(self, started: float) -> None:
        self.sync_seconds_last = self._clock() - started
        self.sync_count += 1

    def _check_usable(self) -> None:
        if self._failure is not None:
            raise JournalFailed(f"the journal failed before and takes nothing more: {self._failure}")

    @contextmanager
    def _fail_on_error(self, action: str, needed_bytes: int = 0) -> Iterator[None]:
        """Turns an OSError into the journal's permanent failure. The arguments are for its message."""
        self._check_usable()
        try:
            yield
        except OSError as error:
            raise self._fail_with_os_error(error, action, needed_bytes) from error

    def _fail_with_os_error(self, error: OSError, action: str, needed_bytes: int) -> JournalFailed:
        return self._fail(journal_failure(error, self._disk.directory, action, needed_bytes))

    def _fail(self, failure: JournalFailed) -> JournalFailed:
        self._failure = failure
        return failure


def _whole_sectors(size_bytes: int) -> int:
    return -(-size_bytes // SECTOR_BYTES) * SECTOR_BYTES


def data_removed(subject: str) -> JournalFailed:
    return JournalFailed(
        f"{subject} was deleted, moved or replaced while the node was running, so new writes would not "
        f"survive a restart. If it was moved, move it back. Otherwise {READMIT}. Without other members, "
        "restore a backup."
    )


def journal_failure(error: OSError, directory: str, action: str, needed_bytes: int) -> JournalFailed:
    """Turns an error of the disk into one that tells the operator what to do."""
    if isinstance(error, NoInodes):
        return DiskFull(
            f"no inodes left in {directory}: {action} needs a new file. Delete files of other programs on "
            "this file system and start the node again; nothing that was acknowledged is lost."
        )
    if is_full(error):
        return DiskFull(
            f"no room left in {directory}: {action} wanted {needed_bytes} bytes ({error.strerror}). Free "
            "some space and start the node again; nothing that was acknowledged is lost."
        )
    if error.errno == errno.ENOENT:
        return data_removed(f"the journal in {directory}")
    return JournalFailed(
        f"{action} in {directory} failed: {error}. It is not retried, since what the disk holds is unknown "
        "after this. Check the disk, then start the node again: it recovers what is there."
    )
