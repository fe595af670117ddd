"""Problems with one cause are shown once, and unrelated ones stay apart."""

import pytest

from raftkv.raft.health.grouping import ProblemGroup, group_problems
from raftkv.raft.health.records import Alarm, MemberRecord
from raftkv.raft.health.verdict import find_problems


def member(name: str, *unfit: str, **alarms: str) -> MemberRecord:
    return MemberRecord(
        name, unfit=unfit, unreached=(), alarms=tuple(Alarm(*each) for each in alarms.items())
    )


def groups_of(*members: MemberRecord) -> list[ProblemGroup]:
    return group_problems(find_problems(members, {}), members)


def test_a_failed_store_explains_the_jobs_that_use_it():
    groups = groups_of(
        member("n1", "store_unreachable", mirror_failing="s3://kv: gone", scrub_failing="s3://kv: gone"),
        member("n2", store_unreachable="this node can't use the backup store: s3://kv: gone"),
        member("n3", store_unreachable="denied"),
        MemberRecord("n4", responds=False),
    )
    alarms = ("mirror_failing", "scrub_failing", "store_unreachable")
    assert groups == [
        ProblemGroup("", (), ("n4 does not respond",), "unresponsive"),
        ProblemGroup("backup_store", alarms, ("n1, n2: s3://kv: gone", "n3: denied"), "alarm"),
    ]


@pytest.mark.parametrize(
    ("alarm", "unfit", "error", "is_separate"),
    [
        ("mirror_failing", (), "the mirror is full", True),
        ("mirror_failing", (), "the store is full", False),
        ("mirror_failing", ("store_unreachable",), "any wording", False),
        ("mirror_failing", ("store_unreachable", "mirror_unreachable"), "any wording", True),
        ("scrub_failing", ("store_unreachable", "mirror_unreachable"), "any wording", False),
        ("drill_failing", (), "wrong checksum", True),
        ("job_failing", ("store_unreachable",), "KeyError", True),
        ("job_failing", (), "offload: the store is full. Fix it", False),
        ("disk_low", ("store_unreachable",), "the store is full", True),
    ],
)
def test_a_job_is_blamed_only_for_its_own_failure(alarm, unfit, error, is_separate):
    groups = groups_of(member("n1", *unfit, archive_failing="the store is full", **{alarm: error}))
    assert [group.cause for group in groups] == ["backup_store", *[alarm] * is_separate]


def test_another_members_outage_does_not_explain_a_failed_drill():
    groups = groups_of(
        member("n1", "store_unreachable", store_unreachable="denied"), member("n2", drill_failing="damaged")
    )
    assert [group.cause for group in groups] == ["backup_store", "drill_failing"]


@pytest.mark.parametrize(
    ("fields", "kind"),
    [
        ({"stalled": "why"}, "stalled"),
        ({"behind_s": 9.0}, "lagging"),
        ({"not_ready": "why"}, "not_ready"),
        ({"unreached": ("n1",)}, "broken_link"),
        ({"settings": {"--auth": ""}}, "settings"),
        ({"awaits_report": True}, "other"),
    ],
)
def test_each_problem_has_a_kind(fields, kind):
    (group,) = groups_of(
        MemberRecord("n1", unreached=(), settings={"--auth": "on"}), MemberRecord("n2", **fields)
    )
    assert group.kind == kind
