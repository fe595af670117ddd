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

from raftkv.errors import READMIT, DiskFull, JournalFailed
from raftkv.storage.encryption import SALT_BYTES, DiskKeys, encrypted_bytes, key_id
from raftkv.storage.journal.batch import Batch, Group
from raftkv.storage.journal.disk import File, NoInodes, Volume, is_full
from raftkv.storage.journal.frame import (
    FRAME_HEAD_BYTES,
    FRAME_OVERHEAD_BYTES,
    SECTOR_BYTES,
    encode_frame,
    encode_frame_at,
)
from raftkv.storage.journal.record import encode_carry
from raftkv.storage.journal.segment_header import (
    HEADER_BYTES,
    HEADER_BYTES_MAX,
    BodyCipher,
    Encryption,
    SegmentHeader,
    encode_header,
    segment_name,
    unfinished_name,
)
from raftkv.storage.journal.segments import Segments

GROUP_BYTES_MAX = 1 << 31  # half of a frame's limit, which leaves space for a segment's first record
WRITING_FRAME = "writing a frame"
# On a disk that is nearly full, a segment takes only a share of what is left, and can be deleted sooner.
FREE_SHARE_DIVISOR = 8
SHRUNK_DIVISOR = 64  # how many times smaller than usual a segment may be
ZEROED_BYTES = 256 << 10  # see `_OpenSegment.write`
ZEROING_FRAME_BYTES_MAX = 32 << 10  # With larger frames, writing each block twice costs more than it saves.


class _OpenSegment:
    """The segment that is written to, and how its frames are encoded."""

    def __init__(
        self, file: File, header: SegmentHeader, key: bytes | None, *, offset: int, sequence: int, limit: int
    ) -> None:
        self.file = file
        self._seed = header.seed
        self._cipher = None if key is None else BodyCipher(key, header)
        self._limit = limit  # No frame may end beyond this offset.
        self._preallocated_bytes = header.preallocated_bytes
        self.offset = offset  # where the next frame begins
        self.sequence = sequence  # that frame's sequence number

    def encode(self, group: Group, *, may_space: bool) -> bytes | None:
        """Returns the group as the frame at `offset`, or None if that would not fit."""
        body, count, sequence = group.parts, group.record_count, self.sequence
        if self._cipher is not None:
            body = [self._cipher.encrypt(sequence, count, body)]
        if may_space:
            frame = encode_frame_at(self.offset, self._seed, sequence, count, body)
        else:
            frame = encode_frame(self._seed, sequence, count, body)
        return frame if self.offset + len(frame) <= self._limit else None

    def write(self, frame: bytes) -> None:
        """Writes a frame at `offset`. If it crosses a multiple of `ZEROED_BYTES`, zeros follow to the next.

        The first write to a preallocated block changes the file's metadata, which makes its sync take twice
        as long. With the zeros, many frames share that cost. Those blocks read as zeros either way, so a
        power cut may keep any part of them.
        """
        stretch = (self.offset + len(frame)) // ZEROED_BYTES
        if stretch > self.offset // ZEROED_BYTES and len(frame) <= ZEROING_FRAME_BYTES_MAX:
            end = min((stretch + 1) * ZEROED_BYTES, self._preallocated_bytes)
            frame = frame.ljust(end - self.offset, b"\0")
        self.file.write(self.offset, frame)

    def write_first_frames(self, groups: Sequence[Group]) -> None:
        """These need no spaced bodies, because they can't be torn once the file has its name."""
        for group in groups:
            frame = self.encode(group, may_space=False)
            assert frame is not None, "the segment was sized for these frames"
            self.file.write(self.offset, frame)
            self.move_past(frame)

    def move_past(self, frame: bytes) -> None:
        self.offset += len(frame)
        self.sequence += 1


class Writer:
    """Owns the segment files. One write runs at a time.

    The first write is `begin` or `resume`. `number` and `sequence` are those of the next segment and frame.
    """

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
        random_salt: Callable[[int], bytes],
    ) -> None:
        self.segments = Segments()
        self.sync_seconds_last = 0.0
        self._disk = disk
        self._journal_id = journal_id
        self._next_number = number  # The next segment's number.
        self._first_sequence = sequence
        self._segment_bytes_max = segment_bytes_max
        self._clock = clock
        self._key = keys.newest
        self._random_salt = random_salt
        self._failure: JournalFailed | None = None  # Once set, it stays, and every write raises.
        self._open: _OpenSegment | None = None  # None before `begin` or `resume`, and after `close`

    def begin(self, groups: Sequence[Group], last_index: int) -> None:
        """Writes a segment that restarts the journal with `groups`, and supersedes all older segments."""
        self._publish(groups, self._first_sequence, anew=True)
        self.segments.note_entries(last_index)

    def resume(self, segments: Segments, last: SegmentHeader, end: int) -> None:
        """Continues with the existing segments, which needs no space. The frames of the `last` end at `end`.

        Its final frame may be in the page cache only, or torn. So the whole file is written again in place,
        with zeros after `end`. That can't harm a synced frame, whose sectors get the bytes that they have.
        """
        name = segment_name(last.number)
        # An encrypted segment counts as full, since its next frame would reuse the nonce of a torn one.
        limit = last.preallocated_bytes if last.encryption is None else end
        with self._fail_on_error(f"rewriting {name}"):
            data = self._disk.read(name)
            file = self._disk.reopen(name)
            self._open = _OpenSegment(
                file, last, self._key, offset=end, sequence=self._first_sequence, limit=limit
            )
            # The header of a torn frame is erased last. After a crash in between, recovery needs it to
            # recognize the bytes that follow as a torn write, and not as damage.
            head_end = min(end + FRAME_HEAD_BYTES, len(data))
            file.write(0, data[:head_end].ljust(len(data), b"\0"))
            self._sync(file)
            file.write(end, bytes(head_end - end))
            self._sync(file)
            self._disk.sync_directory()
        self.segments = segments
        self._next_number = last.number + 1

    @property
    def has_failed(self) -> bool:
        return self._failure is not None

    def append(self, batch: Batch) -> None:
        """Writes the batch's records, which are on disk when this returns. After DiskFull it may be called
        again, unless `has_failed`."""
        segment, group = self._usable_segment(), batch.group
        assert group is not None
        size = group.frame_bytes
        if size > GROUP_BYTES_MAX:
            raise self._fail(JournalFailed(f"a group commit of {size} bytes is more than a frame can hold"))
        frame = segment.encode(group, may_space=True)
        if frame is None:
            # A new segment opens with the state so far, so that the older ones can be deleted.
            opening = Group((encode_carry(batch.before), *group.parts), group.record_count + 1)
            self._publish([opening], segment.sequence, anew=False, minimal=batch.frees_space)
        else:
            with self._fail_on_error(WRITING_FRAME, len(frame)):
                segment.write(frame)
                self._sync(segment.file)
            segment.move_past(frame)
        self._note_indexes(batch)

    def begin_append(self, batch: Batch, done: Callable[[JournalFailed | None], None]) -> bool:
        """Starts an `append` without blocking. `done` is called with None once the batch is durable, or with
        the error.

        Returns False if the batch needs a new segment, or if the file can't be synced in the background.
        The caller must then use `append`. That may write the frame again, but at the same offset.
        """
        segment = self._usable_segment()
        assert batch.group is not None
        frame = segment.encode(batch.group, may_space=True)
        if frame is None:
            return False
        started = self._clock()

        def synced(error: OSError | None) -> None:
            if error is None:
                self._note_sync(started)
                segment.move_past(frame)
                self._note_indexes(batch)
                done(None)
            else:
                done(self._fail_with_os_error(error, WRITING_FRAME, len(frame)))

        try:  # This is `_fail_on_error`, without the cost of a generator for each write.
            segment.write(frame)
            return segment.file.begin_sync(synced)
        except OSError as error:
            raise self._fail_with_os_error(error, WRITING_FRAME, len(frame)) from error

    def delete_oldest(self) -> None:
        name = segment_name(self.segments.live[0].number)
        with self._fail_on_error(f"deleting {name}"):
            self._disk.unlink(name)
            self._disk.sync_directory()
        self.segments.remove_oldest()

    def remove(self, names: Sequence[str]) -> None:
        """Deletes files that nothing depends on, in any order."""
        with self._fail_on_error("deleting superseded segments"):
            for name in names:
                self._disk.unlink(name)
            if names:
                self._disk.sync_directory()

    def close(self) -> None:
        if self._open is not None:
            self._open.file.close()
            self._open = None

    def _note_indexes(self, batch: Batch) -> None:
        """The truncation comes first, because `last_index` counts only the entries that outlive it."""
        if batch.truncated_from is not None:
            self.segments.note_truncation(batch.truncated_from)
        self.segments.note_entries(batch.last_index)

    def _publish(self, groups: Sequence[Group], sequence: int, *, anew: bool, minimal: bool = False) -> None:
        """Creates the next segment with these frames, in the order that the module docstring gives.

        They are numbered from `sequence`. With `anew`, the segment supersedes all older ones. With `minimal`,
        it is only as large as these frames.
        """
        content_bytes = HEADER_BYTES if self._key is None else HEADER_BYTES_MAX
        content_bytes += sum(map(self._frame_bytes, groups))
        name = segment_name(self._next_number)
        with self._fail_on_error(f"making {name}", content_bytes):
            size = _whole_sectors(content_bytes if minimal else max(content_bytes, self._affordable_bytes()))
        file, preallocated = self._allocate(size)
        with self._fail_on_error(f"making {name}", size):
            self.close()
            header = self._next_header(
                sequence, len(groups), anew=anew, preallocated_bytes=size if preallocated else 0
            )
            self._open = _OpenSegment(
                file, header, self._key, offset=header.bytes, sequence=sequence, limit=size
            )
            file.write(0, encode_header(header))
            self._open.write_first_frames(groups)
            self._sync(file)
            self._disk.rename(unfinished_name(self._next_number), name)
            self._disk.sync_directory()
        self.segments.add(self._next_number, size if preallocated else content_bytes)
        self._next_number += 1

    def _affordable_bytes(self) -> int:
        usual = self._segment_bytes_max
        return min(usual, max(self._disk.free_bytes() // FREE_SHARE_DIVISOR, usual // SHRUNK_DIVISOR))

    def _allocate(self, size: int) -> tuple[File, bool]:
        """Creates the next segment's file. Returns it, and whether the file system could preallocate it."""
        name, action = unfinished_name(self._next_number), f"making {segment_name(self._next_number)}"
        try:
            with ExitStack() as on_failure:
                file = on_failure.enter_context(closing(self._disk.create(name)))
                on_failure.callback(self._disk.unlink, name)
                preallocated = file.preallocate(size)
                on_failure.pop_all()
        except OSError as error:
            failure = journal_failure(error, self._disk.directory, action, size)
            if not isinstance(failure, DiskFull):  # After DiskFull nothing was written, so a retry is safe.
                self._fail(failure)
            raise failure from error
        return file, preallocated

    def _next_header(
        self, sequence: int, frame_count: int, *, anew: bool, preallocated_bytes: int
    ) -> SegmentHeader:
        encryption = (
            None if self._key is None else Encryption(key_id(self._key), self._random_salt(SALT_BYTES))
        )
        return SegmentHeader(
            journal_id=self._journal_id,
            number=self._next_number,
            first_sequence=sequence,
            settled_sequence=sequence + frame_count - 1,
            anew=anew,
            preallocated_bytes=preallocated_bytes,
            encryption=encryption,
        )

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

    def _usable_segment(self) -> _OpenSegment:
        if self._failure is not None:
            raise _failed_before(self._failure)
        assert self._open is not None
        return self._open

    @contextmanager
    def _fail_on_error(self, action: str, needed_bytes: int = 0) -> Iterator[None]:
        """Turns an OSError into the journal's permanent failure. The arguments are for its message."""
        if self._failure is not None:
            raise _failed_before(self._failure)
        try:
            yield
        except OSError as error:
            raise self._fail_with_os_error(error, action, needed_bytes) from error

    def _fail_with_os_error(self, error: OSError, action: str, needed_bytes: int) -> JournalFailed:
        return self._fail(journal_failure(error, self._disk.directory, action, needed_bytes))

    def _fail(self, failure: JournalFailed) -> JournalFailed:
        """Makes the failure permanent, and returns it for the caller to raise."""
        self._failure = failure
        return failure


def _whole_sectors(size_bytes: int) -> int:
    return -(-size_bytes // SECTOR_BYTES) * SECTOR_BYTES


def _failed_before(failure: JournalFailed) -> JournalFailed:
    return JournalFailed(f"the journal failed before and accepts no more writes: {failure}")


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
            "this file system and start the node again; no acknowledged writes were lost."
        )
    if is_full(error):
        return DiskFull(
            f"no space left in {directory}: {action} needed {needed_bytes} bytes ({error.strerror}). Free "
            "some space and start the node again; no acknowledged writes were lost."
        )
    if error.errno in (errno.EMFILE, errno.ENFILE):  # The program that embeds the node may have taken them.
        return DiskFull(
            f"{action} in {directory} needs a file descriptor ({error.strerror}). Raise the limit on open "
            "files; no acknowledged writes were lost."
        )
    if error.errno == errno.ENOENT:
        return data_removed(f"the journal in {directory}")
    return JournalFailed(
        f"{action} in {directory} failed: {error}. It is not retried, because the state of the disk is now "
        "unknown. Check the disk, then restart the node to recover the journal."
    )
