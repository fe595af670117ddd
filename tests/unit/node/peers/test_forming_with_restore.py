"""With `auto_restore`, no member records a cluster without the backup's state, whatever crashes."""

from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from raftkv.model import Identity, Predecessor
from raftkv.node import auto_restore
from raftkv.node.peers.admission import AdmissionState
from raftkv.node.peers.forming import (
    NO_BACKUP,
    UNDECIDED,
    Forming,
    Found,
    HasBackup,
    Persist,
    Probe,
    Ready,
    SendControl,
    decode_control,
    encode_control,
)
from tests.support.seeds import seeds
from tests.unit.node.peers.forming import Process, Simulation, members

STORE, OFF = HasBackup("store"), "off"


class RestoringProcess(Process):
    def __init__(self, simulation, name):
        super().__init__(simulation, name)
        self.has_option = simulation.finds[name] != OFF
        self.restoring = self.staged = None
        self.forming = Forming(
            simulation.disks[name].identity,
            simulation.members,
            founding=simulation.disks[name].founding,
            generate=simulation.new_id,
            auto_restore=self.has_option,
        )

    def admission_state(self, initial):
        forming = self.forming
        return AdmissionState(forming.identity, forming.membership, initial, auto_restore=self.has_option)


class Restoring(Simulation):
    """`finds` has the result of each member's inspections, or OFF if it runs without the option."""

    def __init__(self, seed, *finds):
        self.finds = {f"n{number}": each for number, each in enumerate(finds, 1)}
        super().__init__(seed, len(finds))

    def new_id(self):
        return f"{self.random.getrandbits(128):032x}"

    def start(self, name):
        process = self.processes[name] = RestoringProcess(self, name)
        self.execute(process, process.forming.start())

    def step(self, *, faults):
        process = self.processes[self.random.choice(self.names)]
        forming = process.forming
        if self.random.random() > 0.1 or not process.has_option:
            super().step(faults=faults)
        elif process.restoring is not None:
            process.staged, process.restoring = process.restoring, None
            self.execute(process, forming.restored(process.staged))
        elif (wanted := forming.wanted_restore) is not None:
            source = (Predecessor("a" * 32, abandoned=False),)
            process.staged = None
            process.restoring = replace(wanted, cluster=wanted.cluster or self.new_id(), predecessors=source)
        elif forming.all_are_empty:
            self.execute(process, forming.inspected(self.finds[process.name]))

    def execute(self, process, actions):
        for action in actions:
            if isinstance(action, Persist) and STORE in self.finds.values():
                assert action.membership == process.staged
        super().execute(process, actions)

    def form(self):
        self.settle(lambda _: not self.unformed())
        return self.disks["n1"].founding


@pytest.mark.parametrize("count", [2, 3, 5])
@pytest.mark.parametrize("seed", seeds(20))
def test_all_members_restore_the_same_cluster_despite_crashes(seed, count):
    simulation = Restoring(seed, *[STORE] * count)
    for _ in range(4):
        simulation.run(simulation.random.randrange(400), faults=True)
        if not simulation.seen and not simulation.processes["n1"].writing:
            simulation.wipe("n1")
    assert simulation.form().predecessors


@pytest.mark.parametrize("seed", seeds(20))
def test_wiped_disks_never_lead_to_two_clusters(seed):
    simulation = Restoring(seed, STORE, STORE, STORE)
    simulation.settle(lambda _: simulation.seen)
    for _ in range(3):
        simulation.run(simulation.random.randrange(60), faults=True)
        simulation.wipe(simulation.random.choice(("n1", "n1", "n2")))
    simulation.run(1000, faults=False)  # Each step asserts that the disks hold at most one cluster.


def test_a_second_loss_during_the_restore_starts_it_over():
    simulation = Restoring(1, STORE, STORE)
    while simulation.processes["n2"].forming.wanted_restore is None:
        simulation.step(faults=False)
    lost = simulation.disks["n1"].founding
    simulation.wipe("n1")
    for _ in range(500):  # The members reconnect before n2 has restored anything.
        Simulation.step(simulation, faults=False)
    assert simulation.form().cluster != lost.cluster


@pytest.mark.parametrize("other", [OFF, NO_BACKUP, UNDECIDED, HasBackup("another store")])
@pytest.mark.parametrize("name", ["n1", "n3"])
def test_one_member_that_disagrees_holds_up_all_until_it_is_corrected(name, other):
    simulation = Restoring(1, *(other if each == name else STORE for each in ("n1", "n2", "n3")))
    simulation.run(1000, faults=True)
    simulation.run(2000, faults=False)
    assert not simulation.seen
    if other == OFF:
        for process in simulation.processes.values():
            assert "--auto-restore" in " ".join(process.forming.waiting_for(lambda _: ""))
    simulation.finds[name] = STORE
    simulation.restart(name)
    assert simulation.form().predecessors


@pytest.mark.parametrize("finds", [(NO_BACKUP, NO_BACKUP), (OFF, NO_BACKUP), (NO_BACKUP, OFF)])
def test_without_a_backup_the_option_need_not_be_on_every_member(finds):
    assert not Restoring(1, *finds).form().predecessors


def test_a_member_withdraws_its_consent_when_its_store_fails():
    forming = Forming(Identity("n2", "2" * 32, ""), members(2), founding=None, generate=str, has_store=True)
    coordinator = replace(hello("n1", "a"), auto_restore=False)
    forming.peer_connected(coordinator)
    sent = forming.receive(coordinator, Probe("round"))
    sent += forming.inspected(NO_BACKUP) + forming.inspected(UNDECIDED)
    assert [action.control.finding for action in sent] == [UNDECIDED, NO_BACKUP, UNDECIDED]


def test_a_late_member_needs_no_restore_once_a_majority_has_committed():
    simulation = Restoring(1, STORE, STORE, STORE)
    founding = simulation.form()
    sender = simulation.processes["n1"].admission_state(members(3)).hello(target="n3", release="0")
    late = Forming(Identity("n3", founding.instance("n3"), ""), members(3), founding=None, generate=str)
    assert late.receive(sender, Found(founding)) == ()
    later = replace(founding, term=2, index=9)
    assert late.receive(sender, Found(founding, later)) == (Persist(founding, joined=later),)


@pytest.mark.parametrize("auto_restore", [False, True])
def test_a_joining_member_says_that_it_prevents_the_restore(auto_restore):
    identity = Identity("n3", "3" * 32, "")
    forming = Forming(
        identity, members(3), founding=None, generate=str, joining=True, auto_restore=auto_restore
    )
    assert ("without --join" in forming.waiting_for(str)[0]) == auto_restore


@pytest.mark.parametrize(("finding", "encoded"), [(STORE, "store"), (NO_BACKUP, ""), (UNDECIDED, None)])
def test_a_finding_is_sent_as_in_earlier_releases(finding, encoded):
    message = msgspec.msgpack.encode(["r", "round", encoded])
    assert encode_control(Ready.of("round", finding)) == message
    assert decode_control(message).finding == finding


def hello(name, disk):
    state = AdmissionState(Identity(name, disk * 32, ""), None, members(2), auto_restore=True)
    return state.hello(target="n2", release="0")


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_an_inspection_counts_only_for_the_disks_that_it_began_with(monkeypatch, is_replaced):
    """The replaced member may have formed a cluster and made a backup since the store was read."""
    forming = Forming(
        Identity("n2", "2" * 32, ""), members(2), founding=None, generate=str, auto_restore=True
    )
    forming.peer_connected(hello("n1", "a"))

    async def inspect(*_):
        coordinator = hello("n1", "b" if is_replaced else "a")
        if is_replaced:
            forming.peer_disconnected("n1")
            forming.peer_connected(coordinator)
        forming.receive(coordinator, Probe("round"))
        return auto_restore.Inspected(NO_BACKUP)

    monkeypatch.setattr(auto_restore.AutoRestore, "_run", inspect)
    monkeypatch.setattr(auto_restore, "RECHECK_S", 0)
    actions = []
    await auto_restore.AutoRestore(
        SimpleNamespace(name="n2", auto_restore=True), forming, actions.extend
    ).step()
    assert actions == ([] if is_replaced else [SendControl("n1", Ready.of("round", NO_BACKUP))])


def test_members_wait_only_for_those_that_still_restore():
    simulation = Restoring(1, STORE, STORE)
    first = simulation.processes["n1"].forming
    while first.wanted_restore is None:
        simulation.step(faults=False)
    assert first.waiting_for(str) == ("its automatic restore to finish",)
    simulation.settle(lambda _: first.membership is not None)
    assert set(first.restoring_peers) == {"n2"}
    simulation.settle(lambda _: not first.restoring_peers)
    assert simulation.disks["n2"].founding == first.membership
