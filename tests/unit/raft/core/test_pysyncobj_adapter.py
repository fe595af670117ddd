"""PySyncObj's own code runs the protocol, and raftkv does not modify the library."""

from __future__ import annotations

import inspect
import sys

import pysyncobj.monotonic
import pysyncobj.syncobj
import pytest
from pysyncobj import SyncObj
from pysyncobj.dns_resolver import globalDnsResolver

from raftkv.raft.messages import AppendEntries, RequestVote, VoteReply
from tests.sim.mutants import Edit, Mutant, planted, read_sources
from tests.unit.raft.bench import Trio

RECEIVE = "_SyncObj__onMessageReceived"

# The steps from a cold start to an applied entry, and for each an edit of PySyncObj that disables it.
STEPS = {
    "start an election": ("_onTick", "self.__raftElectionDeadline < monotonicTime()", "False"),
    "grant a vote": (RECEIVE, "if self.__votedForNodeId is not None:", "if True:"),
    "count votes": (RECEIVE, "self.__votesCount += 1", "pass"),
    "take office": ("_SyncObj__onBecomeLeader", "self.__setState(_RAFT_STATE.LEADER)", "return"),
    "send entries": ("_SyncObj__sendAppendEntries", "sendSingle = True", "continue"),
    "append entries": (RECEIVE, "prevLogIdx = message['prevLogIdx']", "return"),
    "track progress": (RECEIVE, "if success:", "if False:"),
    "commit": ("_onTick", "nextCommitIdx = commitIdx", "pass"),
    "apply": ("_SyncObj__applyLogEntries", "for entry in entries:", "for entry in ():"),
}


def steps_taken() -> list[str]:
    """Runs three members for two election timeouts, and returns the steps that any of them has taken."""
    trio = Trio()
    trio.wait(2.0)
    cores = [node.engine.core for node in trio.nodes.values()]
    sent = [message for _, _, message in trio.seen]
    taken = {
        "start an election": any(isinstance(message, RequestVote) for message in sent),
        "grant a vote": any(isinstance(message, VoteReply) and message.granted for message in sent),
        "count votes": any(core.leader is not None for core in cores),
        "take office": any(core.noop_index for core in cores),
        "send entries": any(isinstance(message, AppendEntries) and message.entries for message in sent),
        "append entries": any(core.last_index > 1 and not core.noop_index for core in cores),
        "track progress": any(index > 1 for core in cores for index in core.match_index.values()),
        "commit": any(core.commit_index > 1 for core in cores),
        "apply": any(core.last_applied > 1 for core in cores),
    }
    return [step for step in STEPS if taken[step]]


def test_a_cluster_completes_every_protocol_step() -> None:
    assert steps_taken() == list(STEPS)


@pytest.mark.parametrize("step", STEPS)
def test_a_cluster_stops_at_the_step_that_is_disabled_in_pysyncobj(step: str) -> None:
    """If raftkv had its own copy of the rule, the cluster would go on."""
    mutant = Mutant(step, "", (Edit(SyncObj, *STEPS[step]),))
    read_sources([mutant])
    with planted(mutant):
        taken = steps_taken()
    assert taken == list(STEPS)[: list(STEPS).index(step)]


def test_the_library_is_not_patched() -> None:
    Trio().elect()

    module = pysyncobj.syncobj
    for owner in (SyncObj, module):
        for name, value in vars(owner).items():
            if inspect.isfunction(value) or inspect.isclass(value):
                assert not value.__module__.startswith("raftkv"), name
    assert module.monotonicTime is pysyncobj.monotonic.monotonic
    assert module.random is sys.modules["random"]


def test_the_dns_settings_of_a_host_program_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    """PySyncObj's constructor overwrites them for the whole process."""
    monkeypatch.setattr(pysyncobj.dns_resolver, "_g_resolver", None)
    resolver = globalDnsResolver()
    resolver.setTimeouts(1.0, 2.0)
    resolver.setPreferredAddrFamily(None)
    before = dict(vars(resolver))

    Trio()

    assert vars(resolver) == before
