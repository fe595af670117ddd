"""The situations of `raftkv kubernetes recover`, and the plan for each."""

import pytest

from cluster.kubernetes.plan import (
    Diagnosis,
    EarlierRun,
    RecoveryProgress,
    Rejected,
    Remains,
    Request,
    Verdict,
    diagnose,
    earlier_run,
    make_plan,
)
from tests.unit.cluster.kubernetes.situations import A5, A8, A9, STORE, copy_of, situation_of

DEFAULT = Request()
LATEST = Request(point=("--id=latest",))
EMPTY = {"state": "empty"}


def serving(*copy):
    return copy_of(*copy) | {"state": "serving"}


# The backup has revision 8. A plan is its action, the pods that it starts, and those that it replaces.
SITUATIONS = {
    "healthy": ([serving("A", 9)] * 3, Diagnosis.HAS_QUORUM, ("repair", "", "")),
    "a lost member": ([EMPTY, *[serving("A", 9)] * 2], Diagnosis.HAS_QUORUM, ("repair", "", "0")),
    "a stopped majority": ([A5, EMPTY, A9], Diagnosis.HAS_QUORUM, ("repair", "02", "1")),
    "one survivor": ([EMPTY, A8, EMPTY], Diagnosis.SURVIVOR_IS_BEST, ("recover", "1", "02")),
    "two survivors of five": ([A8, A9, *[EMPTY] * 3], Diagnosis.SURVIVOR_IS_BEST, ("recover", "1", "0234")),
    "a deposed leader with a longer log": (
        [copy_of("A", 20), A9 | {"log_end": (2, 9)}, *[EMPTY] * 3],
        Diagnosis.SURVIVOR_IS_BEST,
        ("recover", "1", "0234"),
    ),
    "a stale survivor": ([EMPTY, A5, EMPTY], Diagnosis.BACKUP_IS_AHEAD, ("restore", "0", "12")),
    "a member that was joining": (
        [copy_of("A", 0), EMPTY, EMPTY],
        Diagnosis.ONLY_BACKUP,
        ("restore", "0", "12"),
    ),
    "one usable volume": (
        [{"state": "unusable"}, {"state": "unbound"}, EMPTY],
        Diagnosis.ONLY_BACKUP,
        ("restore", "2", "01"),
    ),
    "a new, empty cluster": (
        [serving("E", 2) | {"has_writes": False}] * 3,
        Diagnosis.ONLY_BACKUP,
        ("restore", "0", "12"),
    ),
}


@pytest.mark.parametrize(("volumes", "diagnosis", "expected"), SITUATIONS.values(), ids=SITUATIONS)
def test_each_situation_has_its_plan(volumes, diagnosis, expected):
    situation = situation_of(volumes, A8)
    assert diagnose(Remains.of("A", situation), DEFAULT, ()) is diagnosis
    plan = make_plan(situation, DEFAULT, RecoveryProgress())
    assert (plan.action, "".join(plan.started), "".join(plan.replaced)) == expected
    assert (plan.cluster, bool(plan.losses)) == ("A", plan.action != "repair")
    assert make_plan(situation, LATEST, RecoveryProgress()).action == "restore"


@pytest.mark.parametrize(
    ("situation", "options", "advice"),
    [
        (situation_of([A9] * 3, replicas=1), DEFAULT, "previous number of replicas"),
        (situation_of([EMPTY], A8 | {"is_local": False}), DEFAULT, "another deployment"),
        (situation_of([A9, copy_of("B", 9)]), DEFAULT, "A, B each have their own writes"),
        (situation_of([A9]), Request("B"), "must match exactly one"),
        (situation_of([A9]), LATEST, "no backup of cluster A"),
        (situation_of([serving("B", 9)], A8), Request("A"), "specify a restore point"),
    ],
)
def test_an_unclear_request_is_rejected(situation, options, advice):
    with pytest.raises(Rejected, match=advice):
        make_plan(situation, options, RecoveryProgress())


@pytest.mark.parametrize(
    ("stage", "volume", "options", "expected"),
    [
        ("stopped", A8, DEFAULT, EarlierRun.INTERRUPTED),
        ("stopped", A8, LATEST, EarlierRun.INTERRUPTED),
        ("stopped", A9, DEFAULT, EarlierRun.RESTORE_NOT_DONE),
        ("stopped", serving("A", 8), DEFAULT, EarlierRun.RESTORE_NOT_DONE),
        ("begun", A8, DEFAULT, EarlierRun.RESTORE_NOT_DONE),
        ("begun", A8, LATEST, EarlierRun.IRRELEVANT),
        ("finished", A8, DEFAULT, EarlierRun.IRRELEVANT),
        ("finished", serving("B", 50, "A"), LATEST, EarlierRun.CREATED_CLUSTER),
        ("finished", serving("B", 50, "A"), Request("B", LATEST.point), EarlierRun.IRRELEVANT),
    ],
)
def test_what_an_earlier_restore_means(stage, volume, options, expected):
    progress = RecoveryProgress("1", stage, LATEST, source="A", created="B", log_end=(1, 8))
    assert earlier_run(progress, options, situation_of([volume])) is expected


@pytest.mark.parametrize("predecessors", ["BA", "A"])
def test_an_unfinished_run_does_not_outrank_a_later_cluster(predecessors):
    situation = situation_of([copy_of("C", 900, *predecessors)], copy_of("B", 50, "A"))
    assert make_plan(situation, DEFAULT, RecoveryProgress("1", "stopped", DEFAULT, "A", "B")).cluster == "C"


@pytest.mark.parametrize("is_held", [False, True])
def test_a_predecessor_that_may_have_served_is_listed_as_a_loss(is_held):
    situation = situation_of([copy_of("B", 50, "A"), copy_of("A", 900) | {"is_held": is_held}])
    assert ("900 of cluster A" in str(make_plan(situation, DEFAULT, RecoveryProgress()).losses)) != is_held


@pytest.mark.parametrize("predecessors", ["", "E", "A"])
def test_a_recovery_warns_of_an_unrelated_backup(predecessors):
    situation = situation_of([copy_of("F", 5, *predecessors)], copy_of("A", 900))
    assert ("--cluster A" in str(make_plan(situation, Request("F"), RecoveryProgress()).notes)) == (
        predecessors != "A"
    )


@pytest.mark.parametrize(
    ("revision", "stores", "action"), [(900, (), "restore"), (50, (), "recover"), (900, (STORE,), "recover")]
)
def test_a_later_backup_is_given_up_only_explicitly(revision, stores, action):
    situation = situation_of([copy_of("A", 5)], copy_of("A", 50))
    assert make_plan(situation, Request("A", (), revision, stores), RecoveryProgress()).action == action


@pytest.mark.parametrize(
    "volumes",
    [[serving("E", 3)] * 3, [EMPTY, *[serving("E", 3)] * 2], [copy_of("E", 3)] * 3, [copy_of("E", 3)]],
)
def test_a_write_does_not_prove_that_a_new_cluster_is_wanted(volumes):
    situation = situation_of(volumes, A8, copy_of("B", 50, "A"))
    with pytest.raises(Rejected, match=r"--cluster E.*\n.*--cluster B --id latest --accept-loss E$"):
        make_plan(situation, DEFAULT, RecoveryProgress())
    assert (
        make_plan(situation, Request("B", LATEST.point, discarded=("E",)), RecoveryProgress()).action
        == "restore"
    )
    assert make_plan(situation, Request("E"), RecoveryProgress()).confirms_cluster
    assert make_plan(situation, DEFAULT, RecoveryProgress(confirmed="E")).cluster == "E"
    with pytest.raises(Rejected):
        make_plan(situation, DEFAULT, RecoveryProgress(confirmed="B"))


@pytest.mark.parametrize(
    ("volume", "backup"),
    [
        (serving("E", 3), A8 | {"is_local": False}),
        (serving("E", 3), A8 | {"has_writes": False}),
        (serving("C", 50, "B"), A8),
    ],
    ids=["another deployment", "an unused installation", "discarded by a restore"],
)
def test_other_backups_do_not_put_a_healthy_cluster_in_doubt(volume, backup):
    assert make_plan(situation_of([volume] * 3, backup), DEFAULT, RecoveryProgress()).is_empty


def test_consent_to_discard_one_cluster_does_not_apply_to_the_next():
    with pytest.raises(Rejected, match="--accept-loss F"):
        make_plan(
            situation_of([serving("F", 3)], A8),
            Request("A", LATEST.point, discarded=("E",)),
            RecoveryProgress(),
        )


@pytest.mark.parametrize(
    "volumes",
    [
        [serving("A", 20) | {"verdict": Verdict(has_diverged=True)}],
        [serving("A", 5)] * 3,
        [A5] * 3,
        [A5 | {"log_end": (2, 6)}, EMPTY, EMPTY],
    ],
    ids=["outgrown", "serving", "stopped", "without quorum"],
)
def test_rolled_back_volumes_need_a_decision(volumes):
    situation = situation_of(volumes, A8)
    for options in (DEFAULT, Request("A"), Request(accept_loss=900)):
        with pytest.raises(Rejected, match="--cluster A --id latest"):
            make_plan(situation, options, RecoveryProgress())
    assert make_plan(situation, Request("A", LATEST.point), RecoveryProgress()).action == "restore"
    assert make_plan(situation, Request(accept_loss=8), RecoveryProgress()).action != "restore"


def test_a_lagging_follower_is_no_rollback():
    volumes = [serving("A", revision) | {"verdict": Verdict()} for revision in (5, 8, 8)]
    plan = make_plan(situation_of(volumes, A8), DEFAULT, RecoveryProgress())
    assert plan.is_empty
    assert not plan.notes


@pytest.mark.parametrize("predecessors", ["BA", "A"])
def test_volumes_from_before_a_recovery_need_a_decision(predecessors):
    backups = copy_of("B", 50, "A"), copy_of("C", 900, *predecessors)
    situation = situation_of([serving("B", 60, "A")] * 3, *backups)
    with pytest.raises(Rejected, match="--cluster C --id latest --accept-loss B"):
        make_plan(situation, DEFAULT, RecoveryProgress())
    assert (
        make_plan(situation, Request("C", LATEST.point, discarded=("B",)), RecoveryProgress()).action
        == "restore"
    )
    assert make_plan(situation, DEFAULT, RecoveryProgress(confirmed="B")).is_empty
    current = situation_of([serving("C", 900, *predecessors)] * 3, *backups)
    assert make_plan(current, DEFAULT, RecoveryProgress()).is_empty


def test_a_revision_is_consent_to_restore_a_cluster_that_was_started_afresh():
    situation, point = situation_of([serving("E", 5)] * 3, A8, copy_of("E", 5)), ("--to-revision=3",)
    plan = make_plan(situation, Request(point=point, accept_loss=8), RecoveryProgress())
    assert (plan.action, plan.cluster) == ("restore", "E")
    for options in (Request(point=point, accept_loss=7), Request(accept_loss=8)):
        with pytest.raises(Rejected, match="Choose one"):
            make_plan(situation, options, RecoveryProgress())


def test_a_choice_that_repeats_a_finished_request_says_why_it_has_no_effect():
    situation = situation_of([serving("A", 9)] * 3, A8, copy_of("B", 50, "A"))
    with pytest.raises(Rejected, match="delete the ConfigMap record"):
        make_plan(
            situation, Request("A"), RecoveryProgress("1", "finished", Request("A"), "A", "B"), "record"
        )
    assert make_plan(situation, Request("A"), RecoveryProgress()).is_empty
