"""Mutants that only the whole-program simulation can detect. See `tests.sim.mutants`.

Most of them revert a bug fix. The search doesn't rely on a pinned seed, because every change to raftkv
changes what a seed does. Instead, each mutant declares which runs can expose it, and the search skips the
others.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from raftkv import budget
from raftkv.api.etcd.services import keys, ranges, watch
from raftkv.api.etcd.transport import grpc_streams
from raftkv.api.http import http1
from raftkv.api.pipeline import scheduler
from raftkv.api.rest.keyspace import batch
from raftkv.api.wire import pause_detector, problems
from raftkv.backup.shipping import log_shipper
from raftkv.backup.tiered import garbage
from raftkv.kv.history import history
from raftkv.kv.operations import transaction
from raftkv.kv.operations.values import moves
from raftkv.node import rollback_detection
from raftkv.node.peers import inbound, transport
from raftkv.node.peers.known_members import Moves
from raftkv.raft import engine, journal_syncs, membership_changes
from raftkv.raft.core import guards
from raftkv.raft.disk_space import history_trim
from raftkv.raft.disk_space.space import DiskSpace
from raftkv.raft.health import assessment, monitor, records
from raftkv.raft.requests import first_commands, forwarding, lease_deadlines, proposals, read_index
from raftkv.raft.snapshots import compaction
from raftkv.restore import restore_plan
from raftkv.service import capacity, locks, watch_feeds, watches
from raftkv.service.reads import barrier
from raftkv.service.writes import idempotency
from raftkv.storage.journal import reserve
from tests.sim import mutants
from tests.sim.mutants import Edit, read_sources
from tests.sim.program.shape import Shape


@dataclass(frozen=True, slots=True)
class Mutant(mutants.Mutant):
    exposed_by: Callable[[Shape], object] = lambda shape: True

    def can_show(self, seed: int) -> bool:
        return bool(self.exposed_by(Shape.of(seed)))


def scenario(name: str) -> Callable[[Shape], bool]:
    return lambda shape: shape.scenario == name


def plot(*words: str) -> Callable[[Shape], bool]:
    return lambda shape: set(words) <= set(shape.plot)


ONLY_RESPONSES_COUNT = (
    Edit(records.MemberRecord, "is_storing", " and not self.stalled", ""),
    Edit(records.MemberRecord, "is_dependable", " and self.behind_s is None", ""),
    Edit(monitor.HealthMonitor, "_record", 'lacks_disk="no_room" in', 'lacks_disk="" in'),
)

MUTANTS: tuple[Mutant, ...] = (
    # --- ranges and transactions ---
    Mutant(
        "range-reports-later-revision",
        "an etcd range that is read in steps reports the revision after the last step",
        (Edit(ranges, "_read", "header=header_at_start", "header=header(service)"),),
        exposed_by=lambda shape: shape.busy and {"KEYS_PER_STEP", "ROUND_S"} <= shape.thresholds.keys(),
    ),
    Mutant(
        "range-is-stale",
        "an etcd range skips the read barrier",
        (Edit(ranges, "_read", "if message.serializable else", "if True else"),),
        exposed_by=scenario("faults"),
    ),
    Mutant(
        "transaction-deletes-part",
        "a transaction deletes as many keys of a range as the limit allows, and reports success",
        (
            Edit(
                keys,
                "delete_of",
                "return DeleteRange(start, end, ALL_KEYS)",
                "return DeleteRange(start, end, RANGE_KEYS_MAX)",
            ),
        ),
        exposed_by=lambda shape: shape.thresholds["RANGE_KEYS_MAX"] < 10,
    ),
    Mutant(
        "read-lease-never-responds",
        "with a read lease, the read barrier doesn't call back",
        (
            Edit(
                barrier.Reads,
                "read_barrier_soon",
                "check_formed()\n        done(None)",
                "check_formed()",
            ),
        ),
        exposed_by=lambda shape: shape.read_lease,
    ),
    # --- watches ---
    Mutant(
        "partitioned-node-reports-progress",
        "a node without a leader keeps sending progress notifications",
        (Edit(watches.Watches, "_barrier_ended", "if error is None:", "if True:"),),
        exposed_by=scenario("partition"),
    ),
    Mutant(
        "large-delete-ends-watches",
        "a write that overflows the history ends the watches of other keys",
        (
            Edit(
                history.History, "_note_overflow", "self.announced is None or floor <= self.announced", "True"
            ),
            # With few keys, their summaries would keep those watches going too.
            Edit(
                history.History,
                "_summarize",
                "self._summaries.add(dropped, self._dropped_to, intervals)",
                "pass",
            ),
        ),
        exposed_by=lambda shape: shape.scenario == "calm" and shape.limits.history_changes_max == 10,
    ),
    Mutant(
        "watch-crosses-restore",
        "a watch continues from a revision that a restore has discarded",
        (Edit(history.History, "for_watchers", "if self.was_rolled_back(revision):", "if False:"),),
        exposed_by=scenario("disaster"),
    ),
    Mutant(
        "progress-overtakes-events",
        "an etcd progress request gets its response while events wait",
        (Edit(watch.WatchStream, "_report_progress", "reached(each.feed, each) is not None", "True"),),
        exposed_by=lambda shape: "QUEUED_RESPONSES_MAX" in shape.thresholds,
    ),
    Mutant(
        "progress-below-start",
        "a node that lags reports progress below the revision where a watch starts",
        (Edit(watch.WatchStream, "_report_progress", "revision >= each.spec.start_revision", "True"),),
    ),
    Mutant(
        "restart-ends-watches",
        "a node that stops ends etcd's watch streams with OK",
        (
            Edit(
                watch.WatchStream,
                "responses",
                "except Superseded as",
                "except Draining: return\n    except Superseded as",
            ),
        ),
        exposed_by=lambda shape: shape.scenario in ("faults", "members"),
    ),
    Mutant(
        "revision-split",
        "the events of one revision are spread over two messages",
        (
            Edit(
                watch.WatchQueue,
                "_enqueue",
                "self._queue.append((response, events))",
                "self._queue += [(response, part) for part in split_events(events, 100)] if events "
                "else [(response, events)]",
            ),
        ),
    ),
    Mutant(
        "cached-message-catches-up",
        "a watcher that gets a cached message assumes that it has caught up",
        (Edit(watch_feeds.Feed, "is_caught_up", "position >= self._machine().revision", "True"),),
    ),
    Mutant(
        "woken-too-late",
        "an idle watcher skips the change that woke it",
        (Edit(watches.Watches, "_wake_by_lookup", "(feed, revision - 1)", "(feed, revision)"),),
    ),
    Mutant(
        "half-a-revision",
        "a message ends in the middle of a revision",
        (
            Edit(watch_feeds.Feed, "_build", "if size >= PIECE_BYTES and revision not in parts:", "if size:"),
            Edit(watch_feeds.Feed, "_build", "self._make_batch(max(parts), ", "self._make_batch(revision, "),
        ),
    ),
    # --- leases and locks ---
    Mutant(
        "keepalives-one-by-one",
        "each keepalive of a stream waits for its own round to a majority",
        (
            Edit(
                grpc_streams.StreamingCalls,
                "_keep_alive",
                "if batch and not request.went_to_leader:",
                "if False:",
            ),
        ),
        exposed_by=scenario("distance"),
    ),
    Mutant(
        "new-leader-restarts-ttl",
        "a new leader gives every lease its full time again",
        (
            Edit(
                lease_deadlines.Deadlines,
                "_inherited_end",
                "min(ttl_s, logged_ms / 1000 + min(ttl_s, GRACE_S))",
                "ttl_s",
            ),
        ),
        exposed_by=scenario("handovers"),
    ),
    Mutant(
        "failed-waiter-stays-queued",
        "when the leader is lost, a request for a lock fails and leaves its claim behind",
        (
            Edit(
                locks._Waiter,
                "_wait_for",
                "watch = self._watch(predecessor, Deadline(next_duty_at))",
                "await service.read_barrier(LINEARIZABLE, deadline=self._request.step_deadline(1)); "
                "watch = self._watch(predecessor, Deadline(min(next_duty_at, began + RECHECK_S)))",
            ),
            Edit(locks._Removal, "_ended", "if isinstance(outcome, RaftkvError) and", "if False and"),
        ),
        exposed_by=scenario("queue"),
    ),
    Mutant(
        "restore-revives-lock",
        "after a restore, a lock that was released is held by its former owner",
        (Edit(first_commands.FirstCommands, "entries", "self._locked_leases", "()"),),
        exposed_by=scenario("disaster"),
    ),
    # --- outcomes of writes, members and backups ---
    Mutant(
        "votes-by-name",
        "votes and acknowledgements count by member name instead of by disk",
        (Edit(guards, "is_from_member", "disks.get(peer) == instance", "peer in disks"),),
        exposed_by=scenario("members"),
        nodes=5,
    ),
    Mutant(
        "unknown-reported-not-applied",
        "a follower reports a forwarded write as not applied although its outcome is unknown",
        (Edit(forwarding.Forwarder, "tick", "CommitTimeout(", "NoLeader("),),
        exposed_by=scenario("unheard"),
    ),
    Mutant(
        "known-key-refused",
        "a repeat of a known idempotency key is rejected when the table of outcomes is full",
        (
            Edit(
                idempotency.IdempotencyKeys,
                "known_outcome",
                "self._consensus.machine.outcome(idempotency)",
                "None",
            ),
        ),
        exposed_by=lambda shape: shape.scenario == "calm" and shape.keeps_few_outcomes,
    ),
    Mutant(
        "expired-not-applied",
        "a retry with an expired idempotency key is reported as not applied",
        (Edit(problems.IdempotencyKeyExpired, "outcome", "unknown", "not_applied"),),
    ),
    Mutant(
        "settings-in-fingerprint",
        "a transaction that is retried at a leader with other settings is treated as a new one",
        (Edit(transaction, "_as_requested", "_FINGERPRINTED_BYTES_MAX", "step.value_bytes_max"),),
    ),
    Mutant(
        "absence-unnoticed",
        "a node that was paused for minutes executes the stale requests in its sockets",
        (
            Edit(pause_detector.PauseDetector, "period", "away_s > self.away_s", "False"),
            Edit(
                http1.Http1Connection,
                "connection_made",
                "server.pauses.missed(waited_s(transport))",
                "False",
            ),
            Edit(http1.Http1Connection, "data_received", "late or ", ""),
        ),
        exposed_by=scenario("absence"),
    ),
    Mutant(
        "member-restored-twice",
        "a member of a restored cluster can be restored again, without its votes and newest entries",
        (Edit(restore_plan, "refuse_if_claimed", "claim.claimant != claimant", "False"),),
        exposed_by=scenario("disaster"),
    ),
    Mutant(
        "archive-waits-after-an-election",
        "a new leader archives the log only after its follower poll interval",
        (Edit(log_shipper.LogShipper, "_change_term", "self._due_at = LONG_AGO", "pass"),),
        exposed_by=scenario("disaster"),
    ),
    Mutant(
        "forwarded-twice",
        "the leader proposes a write again that a follower resends after a reconnect",
        (
            Edit(
                forwarding.ForwardReceiver,
                "_take",
                "max(message.first, incoming.next_number)",
                "message.first",
            ),
        ),
        exposed_by=scenario("unheard"),
    ),
    Mutant(
        "read-without-round",
        "a leader serves reads without confirming its leadership",
        (
            Edit(
                read_index.ReadIndex,
                "_confirm_echoed",
                "and rounds[0].sequence <= self._core.replication.confirmed_sequence()",
                "",
            ),
        ),
        nodes=5,
    ),
    Mutant(
        "log-time-by-uptime",
        "a new leader moves log time forward by as long as its machine has been up",
        (Edit(proposals.Proposals, "lead", "self._clock()", "0.0"),),
    ),
    Mutant(
        "batch-keys-by-part",
        "the idempotency keys of a batch's lines are numbered within each part of it",
        (
            Edit(
                batch.BatchRunner,
                "_start",
                "self._window.lines_added + len(together) + 1",
                "len(together) + 1",
            ),
        ),
        exposed_by=lambda shape: "PART_LINES_MAX" in shape.thresholds,
    ),
    Mutant(
        "late-get-shares-a-barrier",
        "a get in a batch relies on a read barrier that began before it arrived",
        (Edit(batch.BatchRunner, "_start_all", "self._has_passed_barrier = False", "pass"),),
        exposed_by=scenario("faults"),
    ),
    # --- unfit nodes and planned work ---
    Mutant(
        "full-disk-is-a-dead-end",
        "the journal has no reserve, so a node with a full disk can't record a delete",
        (
            Edit(
                reserve.Reserve, "resize", "wanted = JOURNAL_FILES + files_for(snapshot_bytes)", "wanted = 0"
            ),
        ),
        exposed_by=plot("full_disk", "all"),
    ),
    Mutant(
        "guard-forgets-the-snapshot",
        "writes are accepted until the disk has no room for the snapshot that would shorten the journal",
        (Edit(DiskSpace, "measure", "snapshot_bytes - replaceable", "0"),),
        exposed_by=plot("fill"),
    ),
    Mutant(
        "no-early-snapshot",
        "a node takes no early snapshot when its disk is nearly full",
        (Edit(compaction.Compaction, "save_space", "self._trimmer.trim_disk(headroom_bytes)", "return"),),
        exposed_by=lambda shape: plot("fill")(shape) and shape.snapshot_entries_max > 1_000,
    ),
    Mutant(
        "deleted-values-keep-their-space",
        "the history is not cut when the disk is low",
        (Edit(history_trim.HistoryTrim, "check", "not leads", "True"),),
        exposed_by=lambda shape: plot("fill")(shape) and shape.limits.history_changes_max > 1_000,
    ),
    Mutant(
        "full-leader-stays",
        "a leader without room keeps its role",
        (Edit(assessment, "_defects", "if condition.shortages:", "if False:"),),
        exposed_by=plot("low_disk", "leader"),
    ),
    Mutant(
        "slow-leader-stays",
        "a leader with slow syncs keeps its role",
        (Edit(journal_syncs.SyncTimer, "ended", "if seconds > SLOW_S:", "if False:"),),
        exposed_by=plot("slow_disk", "leader"),
    ),
    Mutant(
        "unfit-leaders-take-turns",
        "a leader hands over to a member that is as unfit as itself",
        (
            Edit(
                monitor.HealthMonitor,
                "_is_healthier",
                "severity(reasons | (suspected & self._reasons)) < severity(self._reasons)",
                "bool(self._reasons)",
            ),
        ),
        exposed_by=plot("no_store", "all"),
    ),
    Mutant(
        "handover-fails-writes",
        "a leader rejects writes while it hands over",
        (
            Edit(engine.Engine, "forwards_writes", " and self.transfer.to is None", ""),
            Edit(engine.Engine, "leadership_moves", "self.transfer.to is not None or ", ""),
        ),
        exposed_by=plot("hand_over"),
    ),
    Mutant(
        "leader-keeps-old-address",
        "a leader records the new addresses of all members but itself",
        (Edit(Moves, "_confirmed", "return self._own", "return None"),),
        exposed_by=plot("move_all"),
    ),
    Mutant(
        "moved-member-gets-no-response",
        "a member is dialed only at its recorded address, which can't change without it",
        (Edit(transport.Transport, "_other_addresses", "(*announced, *configured)", "()"),),
        exposed_by=plot("move_a_needed_one"),
    ),
    Mutant(
        "clone-is-admitted",
        "a second process with a member's disk is admitted while the member responds",
        (Edit(inbound, "check_duplicate", "if connected is None or", "if True or"),),
        exposed_by=plot("start_a_clone"),
    ),
    Mutant(
        "removal-fails-requests",
        "the leader drops a member as soon as it is removed",
        (Edit(membership_changes.Departures, "before_change", "if self._responds(name):", "if False:"),),
        exposed_by=plot("remove_one"),
    ),
    Mutant(
        "old-copy-votes",
        "members forget at a restart how far each other's logs have reached",
        (Edit(rollback_detection.RollbackDetector, "__init__", "dict(watermarks)", "{}"),),
        exposed_by=plot("start_an_old_copy"),
    ),
    # --- what the cluster knows of its members ---
    Mutant(
        "leader-overfills-followers",
        "a leader checks only its own memory",
        (
            Edit(capacity.Capacity, "read_voter", "VoterMemory(smallest_voter)", "VoterMemory(None)"),
            Edit(monitor.HealthMonitor, "exhausted_voters", "if each.limits_memory", "if False"),
        ),
        exposed_by=plot("small_memory"),
    ),
    Mutant(
        "stalled-voter-is-spare",
        "a voter that responds counts for the tolerance of failures, whatever its disk does",
        ONLY_RESPONSES_COUNT,
        exposed_by=plot("hung_disk", "stop"),
    ),
    Mutant(
        "stalled-voter-keeps-quorum",
        "a healthy voter may be removed while another one stores nothing",
        (
            *ONLY_RESPONSES_COUNT,
            Edit(
                membership_changes.MembershipChanges, "lacking_for_quorum", "if is_maj", "if True or is_maj"
            ),
        ),
        exposed_by=lambda shape: plot("hung_disk", "remove")(shape) or plot("filled_disk", "remove")(shape),
    ),
    Mutant(
        "cut-link-is-spare",
        "the tolerance of failures ignores the links between followers",
        (Edit(records, "_failures_survived", "if not cut:", "if True:"),),
        exposed_by=plot("cut_link", "stop"),
    ),
    # --- protections that outlast their cause ---
    Mutant(
        "closed-connections-stay",
        "a closed connection and its slot keep each other in memory",
        (Edit(budget.Allocation, "release", "self.holder = _RELEASED", "pass"),),
    ),
    Mutant(
        "throttle-adds-up",
        "a caller's throttle grows without a bound, even while it is alone",
        (
            Edit(scheduler.Scheduler, "take", "self._throttled_until.pop(caller, None)", "pass"),
            Edit(scheduler.Scheduler, "spent", "min(owed_s, PAUSE_S_MAX)", "owed_s"),
        ),
        exposed_by=plot("lists"),
    ),
    Mutant(
        "neighbour-stops-writes",
        "another program on one voter's machine stops the data from growing",
        (Edit(capacity.Capacity, "read_majority", "if is_dispensable", "if False"),),
        exposed_by=lambda shape: "low_memory" in shape.plot and "all" not in shape.plot,
    ),
    Mutant(
        "shortage-never-ends",
        "memory that was low once counts as low for good",
        (Edit(capacity.Memory, "update", "self.is_low = ", "self.is_low |= "),),
        exposed_by=lambda shape: "low_memory" in shape.plot and "all" not in shape.plot,
    ),
    # --- values in the store ---
    Mutant(
        "garbage-ignores-backups",
        "an object is deleted while a moment that can be restored refers to it",
        (Edit(garbage.Collector, "_condemn", "self._restorable()", "Restorable(1 << 62)"),),
        exposed_by=lambda shape: shape.values,
    ),
    Mutant(
        "move-overwrites-a-newer-value",
        "a move points a key at its pack although the key was written meanwhile",
        (Edit(moves, "_movable", "if is_unchanged and", "if"),),
        exposed_by=lambda shape: shape.values,
    ),
)
read_sources(MUTANTS)
