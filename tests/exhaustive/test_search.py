"""The consensus core has no violation within the bounds, and the checker finds the bugs that we plant."""

import pytest

from raftkv.raft.core.replication import Replication
from tests.exhaustive.search import Bounds, Counterexample, explore
from tests.sim.mutants import Edit, Mutant, find, planted, read_sources

pytestmark = pytest.mark.interpreted

FOUR_VOTERS = Bounds(voters=4, learners=0)
LAYOUTS = ((4, 0), (3, 1), (3, 0), (2, 2), (2, 1), (1, 1))  # voters and learners
DEEP = (
    *(Bounds(*layout, changes=2) for layout in LAYOUTS),
    Bounds(terms=3),
    Bounds(writes=1),
    Bounds(defeats=1),
)


def non_voters_wait_for(index: str) -> Mutant:
    edit = Edit(
        Replication, "_non_voters_wait_for", "max(self._raft.noop_index, self._raft.members.index)", index
    )
    mutant = Mutant("non-voter-ahead", "a non-voter gets entries too early", (edit,))
    read_sources([mutant])
    return mutant


@pytest.mark.parametrize(
    "bounds",
    [
        Bounds(),  # Each of these two is needed to detect the loss of one half of the rule for non-voters.
        FOUR_VOTERS,
        *(pytest.param(bounds, marks=pytest.mark.soak) for bounds in DEEP),
    ],
    ids=str,
)
def test_every_state_is_safe_and_a_connected_majority_recovers(bounds):
    assert explore(bounds) > 100


@pytest.mark.slow
@pytest.mark.parametrize(
    ("index", "bounds", "steps"),
    [
        ("self._raft.noop_index", FOUR_VOTERS, ["demote n2 at n1", "replicate n1, reaching n2"]),
        (
            "self._raft.members.index",
            Bounds(),
            ["promote n4 at n1", "campaign n2, reaching n3", "replicate n2, reaching n4"],
        ),
    ],
)
def test_each_half_of_the_rule_for_non_voters_prevents_a_deadlock(index, bounds, steps):
    with planted(non_voters_wait_for(index)), pytest.raises(Counterexample, match="can't commit") as found:
        explore(bounds)
    commands = [line[2:] for line in str(found.value).splitlines() if line.startswith("> ")]
    assert commands == ["elect n1", *steps, "logs"]


@pytest.mark.soak
def test_safety_does_not_depend_on_what_a_leader_withholds():
    """Replication is an optional step, so this includes every mix of leaders from older releases."""
    with planted(non_voters_wait_for("0")):
        assert explore(Bounds(changes=2), liveness=False) > 100


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "bounds"),
    [
        ("votes-counted-twice", FOUR_VOTERS),
        ("vote-twice", Bounds()),
        ("vote-for-shorter-log", Bounds()),
        ("stale-votes", Bounds()),
        ("stale-leader-obeyed", Bounds()),
        ("vote-forgotten", Bounds()),
        ("term-forgotten", Bounds()),
        ("minority-commit", FOUR_VOTERS),
        ("two-changes-at-once", Bounds(changes=2)),
        ("learner-votes", Bounds()),
        ("learner-acknowledges", Bounds(writes=1, changes=0)),
        ("truncated-membership-stays", Bounds()),
        ("membership-when-committed", Bounds()),
        ("members-forgotten", Bounds()),
        pytest.param("change-before-no-op", Bounds(4, 0, terms=3, changes=2), marks=pytest.mark.soak),
    ],
)
def test_the_checker_finds_a_planted_bug(name, bounds):
    with planted(find(name)), pytest.raises(Counterexample):
        explore(bounds)
