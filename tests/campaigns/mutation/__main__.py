"""Plants a sample of mutants, one at a time, and prints those that survive the tests.

Exits 1 if the tests catch less than --score percent, where equivalent mutants count as survivors too.
Other arguments go to pytest, and select the tests.
"""

from __future__ import annotations

import argparse
import itertools
import sys
from collections import Counter

import pytest

from tests.campaigns.mutation.mutants import Mutant, mutants_of, sample, source_files
from tests.campaigns.mutation.runner import Runner, Test, server_of

# The tests that run the code in their own process.
TESTS = (
    *(f"tests/{folder}" for folder in ("unit", "contract", "etcd", "embedded", "golden", "stories")),
    *(f"tests/fault/test_{name}.py" for name in ("journal_crash_points", "journal_in_place", "kernel_sync")),
    *(f"tests/fault/test_{name}.py" for name in ("raft_port", "ceph", "log_archive_ceph", "s3")),
)
# Much of this code runs only in other processes, where no mutant is planted. A mutant there that none of the
# tests above reaches says nothing about the suite, so it is listed but not scored.
TESTED_IN_PROCESSES = ("cluster/", "raftkv/node/")


class Campaign:
    """A pytest plugin that replaces the loop over the collected tests."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._prefixes = options.only or [""]
        places = tuple(prefix.partition(":")[0] for prefix in self._prefixes)
        self._paths = [path for path in source_files() if path.startswith(places)]
        self.score = 0.0
        self.summary = ""

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            raise session.Interrupted("some tests could not be collected")
        if self._options.no_servers:
            session.items = [item for item in session.items if not server_of(item)]
        mutants = self._draw()
        runner = Runner(session, self._paths)
        tests = []
        for file in sorted({item.path for item in session.items}):
            measured = runner.measure(file)
            print(
                f"{file.name}: {len(measured)} tests pass, {sum(t.cpu_seconds for t in measured):.1f} s",
                flush=True,
            )
            tests += measured
        caught = tried = 0
        for mutant in mutants:
            lines = mutant.lines()
            reaching = [test for test in tests if not test.lines.get(mutant.path, set()).isdisjoint(lines)]
            if reaching or not mutant.path.startswith(TESTED_IN_PROCESSES):
                tried += 1
                caught += self._is_caught(mutant, reaching, runner)
            else:
                print(f"not reached {mutant.name} (line {lines[0]})", flush=True)
        self.score = 100 * caught / max(1, tried)
        self.summary = f"seed {self._options.seed}: {caught} of {tried} mutants caught, {self.score:.1f}%"
        return True

    def _draw(self) -> list[Mutant]:
        prefixes = self._prefixes
        mutants = [
            mutant
            for path in self._paths
            for mutant in mutants_of(path)
            if any(mutant.name == p or (mutant.name.startswith(p) and not p[-1:].isdigit()) for p in prefixes)
        ]
        if not mutants:
            raise pytest.UsageError(f"no mutant's name starts with {' or '.join(prefixes)}")
        print(f"drawing from {len(mutants)} mutants", flush=True)
        return sample(mutants, self._options.mutants, self._options.seed)

    def _is_caught(self, mutant: Mutant, reaching: list[Test], runner: Runner) -> bool:
        remaining = chosen = _within(self._options.seconds, reaching)
        while remaining and (failure := runner.first_failure(remaining, mutant.plant)):
            test, how = failure
            # A test that also fails without the mutant proves nothing.
            if not runner.first_failure([test], prepare=lambda: None):
                print(f"caught {mutant.name}: {test.name} {how}", flush=True)
                return True
            remaining = remaining[remaining.index(test) + 1 :]
        print(f"SURVIVED {mutant.name} (line {mutant.lines()[0]}) {len(chosen)} of its {len(reaching)} tests")
        print(mutant.diff(), flush=True)
        return False


def _within(cpu_seconds: float, tests: list[Test]) -> list[Test]:
    """Returns the fastest tests that fit into the time, but at least one.

    Hundreds of tests reach the core of Raft, and those of one file tend to miss the same bugs. So the files
    share the time evenly."""
    spent_on: Counter[str] = Counter()
    turns = {}
    for test in sorted(tests, key=lambda test: test.cpu_seconds):
        file = test.name.partition("::")[0]
        spent_on[file] += test.cpu_seconds
        turns[test.name] = spent_on[file]
    tests = sorted(tests, key=lambda test: turns[test.name])
    spent = itertools.accumulate((test.cpu_seconds for test in tests), initial=0.0)
    return [test for test, before in zip(tests, spent, strict=False) if before < cpu_seconds]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--mutants", type=int, default=300, help="the size of the sample (300)")
    parser.add_argument("--seed", type=int, default=0, help="selects the sample (0)")
    parser.add_argument(
        "--only", action="append", help="a folder, file, function or mutant, as in the output"
    )
    parser.add_argument("--seconds", type=float, default=15, help="CPU time for the tests of one mutant (15)")
    parser.add_argument("--score", type=float, default=75, help="the lowest score that passes (75)")
    parser.add_argument("--no-servers", action="store_true", help="skip the tests that need Ceph or S3")
    options, arguments = parser.parse_known_args()
    campaign = Campaign(options)
    settings = [
        "-qq",
        "--tb=no",
        "-m",
        "not soak",
        "--hypothesis-profile=mutation",
        "-o",
        f"testpaths={' '.join(TESTS)}",
    ]
    if code := pytest.main([*settings, *arguments], plugins=[campaign]):
        return code
    print(campaign.summary)
    return 0 if campaign.score >= options.score else 1


if __name__ == "__main__":
    sys.exit(main())
