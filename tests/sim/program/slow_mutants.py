"""Bugs that only lasting slowness shows. Each takes a late response for a lost one, or an open connection for
a living one. `seed` finds it. The conditions decide that, so it seldom changes with the code."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from raftkv.node.peers import outbound, pings
from raftkv.raft.core import election, election_timer, flow_control
from raftkv.raft.health import monitor
from raftkv.raft.requests import read_index
from raftkv.raft.snapshots import part_stream
from tests.sim import mutants
from tests.sim.mutants import Edit, read_sources
from tests.sim.program.slow_world import Conditions


@dataclass(frozen=True, slots=True)
class Mutant(mutants.Mutant):
    exposed_by: Callable[[Conditions], object] = lambda given: True

    def can_show(self, seed: int) -> bool:
        return bool(self.exposed_by(Conditions.of(seed)))


_NEVER_SILENT = Edit(pings.Pings, "is_silent", "self._silent_pings >= SILENT_PINGS_MAX", "False")

MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        "open-socket-proves-clone",
        "a rebooted node is taken for a clone, because a proxy still holds its old connection",
        (
            _NEVER_SILENT,
            Edit(outbound.Connector, "note_duplicate", "return self.link.", "return True or self.link."),
        ),
        exposed_by=lambda given: given.episode == "reboot" and given.has_proxies,
        seed=4,
    ),
    Mutant(
        "election-outruns-disks",
        "the election timer runs during syncs, does not back off, and ends the candidacy",
        (
            Edit(election_timer.ElectionTimer, "tick", "if is_syncing and", "if False and"),
            Edit(election_timer.ElectionTimer, "voted", "min(self._votes, BACKOFF_MAX)", "1"),
            Edit(
                election.Election,
                "_start_pre_vote",
                "raft.leader = None",
                "raft.leader = self._candidacy = None",
            ),
        ),
        exposed_by=lambda given: given.episode == "stop_leader" and given.sync_s > 0.5,
        seed=1,
    ),
    Mutant(
        "one-part-per-round-trip",
        "a follower requests the next part of a snapshot only when the last has arrived",
        (Edit(part_stream.PartStream, "request", "min(window.bytes,", "min(1,"),),
        exposed_by=lambda given: given.episode == "catch_up" and given.round_trip_s * given.bytes_per_s > 1e6,
        seed=6,
    ),
    Mutant(
        "late-part-requested-again",
        "a part that takes more than a second is requested again",
        (
            Edit(part_stream.PartStream, "bytes_arrived", "self._clock() + PROBE_S_MIN", "0"),
            Edit(part_stream.PartStream, "tick", "2 * self._probe_s", "self._probe_s"),
        ),
        exposed_by=lambda given: given.episode == "catch_up" and given.bytes_per_s < 200_000,
        seed=24,
    ),
    Mutant(
        "late-read-index-ignored",
        "entries fill the link's buffers, and only the response to the latest read request counts",
        (
            Edit(read_index.ReadIndex, "on_reply", "message.request > self", "message.request != self"),
            Edit(read_index.ReadIndex, "_request_index", "min(len(self._unconfirmed), BACKOFF_MAX)", "1"),
            Edit(
                flow_control.Progress,
                "_update_window",
                "_arriving_bytes < self.window.bytes",
                "_arriving_bytes >= 0",
            ),
        ),
        exposed_by=lambda given: given.episode == "fill_links" and given.bytes_per_s < 1e7,
        seed=43,
    ),
    Mutant(
        "silent-connection-kept",
        "after a partition, nodes wait for their proxies to retransmit",
        (_NEVER_SILENT,),
        exposed_by=lambda given: given.episode == "partition" and given.has_proxies,
        seed=14,
    ),
    Mutant(
        "flaky-store-moves-leader",
        "a leader hands over to a member whose latest probes of a flaky store were lucky",
        (Edit(monitor.HealthMonitor, "_suspected", "self._reports[peer].message.symptoms", ""),),
        exposed_by=lambda given: given.episode == "flaky_store",
        seed=8,
    ),
)
read_sources(MUTANTS)
