"""Bugs that only the whole program shows, planted as `tests.sim.mutants` plants its own.

The first group takes a fix out again: each of these once was a broken promise. The second survived every
quick test there was.
"""

from __future__ import annotations

from raftkv.api.forwarding import forwarder, pool
from raftkv.backup import log_shipper, restore_plan
from raftkv.http import http1_connection
from raftkv.kv.operations import transaction
from raftkv.raft import guards, proposals, read_index
from raftkv.rest import batch
from raftkv.service import idempotency
from raftkv.wire import pause_detector, problems
from tests.sim.mutants import Edit, Mutant, read_sources

MUTANTS: tuple[Mutant, ...] = (
    # --- promises that were broken once ---
    Mutant(
        "answers-by-name",
        "votes and acknowledgements count by the name of the member, whichever disk it has",
        (Edit(guards, "is_from_member", "disks.get(peer) == instance", "peer in disks"),),
        nodes=5,
    ),
    Mutant(
        "callers-forgotten",
        "a leader that was deposed and leads again forgets who waits at the indexes that it uses anew",
        (
            Edit(
                proposals.Proposals,
                "_append",
                "self._proposed.setdefault(index, {})[self._core.term] = tickets",
                "self._proposed[index] = {self._core.term: tickets}",
            ),
        ),
    ),
    Mutant(
        "forgets-its-doubt",
        "a follower says that nothing happened, though it never learned what became of an attempt",
        (
            Edit(forwarder.Forwarder, "_see_through", "attempts.in_doubt or problem", "problem"),
            Edit(
                forwarder.Forwarder,
                "_see_through",
                "_unknown(attempts.out_of_time().problem.detail) if attempts.in_doubt else _unreachable()",
                "_unreachable()",
            ),
        ),
    ),
    Mutant(
        "known-key-refused",
        "a repeat of a known idempotency key is refused where the table of outcomes is full",
        (
            Edit(
                idempotency.IdempotencyKeys,
                "known_outcome",
                "self._consensus.machine.outcome(keyed)",
                "None",
            ),
        ),
    ),
    Mutant(
        "expired-not-applied",
        "whoever asks under a forgotten idempotency key is told that nothing happened",
        (Edit(problems.IdempotencyKeyExpired, "outcome", "unknown", "not_applied"),),
    ),
    Mutant(
        "settings-in-fingerprint",
        "a transaction that is repeated at a leader with other settings is taken for another one",
        (Edit(transaction, "_meant", "VALUE_BYTES_MAX_BEFORE", "step.value_bytes_max"),),
    ),
    Mutant(
        "absence-unnoticed",
        "a node that was paused for minutes does what it finds in its sockets",
        (
            Edit(pause_detector.Presence, "stay", "away_s > self.away_s", "False"),
            Edit(
                http1_connection.Connection,
                "connection_made",
                "server.presence.missed(waited_s(transport))",
                "False",
            ),
            Edit(http1_connection.Connection, "data_received", "late or ", ""),
            Edit(pool.LeaderConnection, "_send", "> AWAY_S", "< 0"),
        ),
    ),
    Mutant(
        "member-restored-twice",
        "a member of a restored cluster can be restored again, without its votes and newest entries",
        (Edit(restore_plan, "refuse_if_claimed", "claim.claimant != claimant", "False"),),
    ),
    Mutant(
        "archive-waits-after-an-election",
        "a new leader sends the log only when it would have looked again as a follower",
        (Edit(log_shipper.LogArchive, "_note", 'self._due_at = float("-inf")', "pass"),),
        seed=20004377,
    ),
    # --- survivors ---
    Mutant(
        "new-key-for-each-attempt",
        "a follower repeats a write under another idempotency key than the first time",
        (
            Edit(
                forwarder.Forwarder, "relay", "under_key(begun.key.text)", "under_key(self._keys.make().text)"
            ),
        ),
    ),
    Mutant(
        "read-without-round",
        "a leader answers reads without asking whether it still leads",
        (
            Edit(
                read_index.ReadIndex,
                "_confirm_round",
                "or self._core.confirmed_sequence() < current.sequence",
                "",
            ),
        ),
        nodes=5,
    ),
    Mutant(
        "log-time-by-uptime",
        "a new leader moves log time forward by as long as its machine has been up",
        (Edit(proposals.Proposals, "lead", "(self._clock(), log_time_ms)", "(0.0, log_time_ms)"),),
    ),
    Mutant(
        "batch-keys-by-part",
        "the idempotency keys of a batch's lines are numbered within each part of it",
        (Edit(batch.Batch, "_write", "enumerate(lines, self._number + 1)", "enumerate(lines, 1)"),),
    ),
)
read_sources(MUTANTS)
