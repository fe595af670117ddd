"""How the campaign of etcd's own tests compares its outcomes with the reasons in `tests/etcd/README.md`."""

from tests.campaigns.etcd_suites.etcd import REASONS, explained, surprises
from tests.campaigns.etcd_suites.etcd.runner import Outcome, is_false_leak


def test_an_unexplained_failure_and_an_explained_success_are_both_reported():
    page = "| `a.TestFails`, `a.TestPasses` | unlike `a.TestBreaks`, which is only mentioned |\n"
    outcomes = {
        "a.TestBreaks": Outcome.FAILED,
        "a.TestFails": Outcome.FAILED,
        "a.TestPasses": Outcome.PASSED,
        "a.TestWorks": Outcome.PASSED,
    }
    assert surprises(outcomes, explained(page)) == [
        "a.TestBreaks passes on etcd, but not on raftkv",
        "a.TestPasses passes, so remove it from README.md",
    ]


def test_the_page_gives_one_reason_for_each_test():
    names = explained(REASONS.read_text())
    assert "clientv3.TestKVForLearner" in names
    assert len(names) == len(set(names))


def test_skipped_tests_are_not_a_success():
    assert not surprises({"a.TestKnown": Outcome.LEFT_OUT}, [])
    assert surprises(dict.fromkeys(["a.TestKnown", "a.TestNew"], Outcome.LEFT_OUT), [])


def test_only_cleanups_after_a_pass_are_a_false_leak():
    report = "Unexpected goroutines running after all test(s).\n1 instances of:\nruntime.runCleanups()\n"

    assert is_false_leak(f"\nPASS\n{report}")
    assert not is_false_leak(f"\nFAIL\n{report}")
    assert not is_false_leak(f"\nPASS\n{report}2 instances of:\nclientv3.watch()\n")
