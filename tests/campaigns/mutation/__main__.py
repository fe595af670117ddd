"""Plants a sample of mutants, one at a time, and prints those that survive the tests.

Exits 1 if the tests catch less than --score percent, where equivalent mutants count as survivors too.
Other arguments go to pytest, and select the tests.
"""

from __future__ import annotations

import argparse
import itertools
import re
import sys
from collections import Counter
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from tests.campaigns.mutation.functions import Function, load
from tests.campaigns.mutation.mutants import KINDS, Mutant, mutants_of, sample, source_files
from tests.campaigns.mutation.runner import Runner, Test, server_of

# The tests that run the code in their own process.
TESTS = (
    *(
        f"tests/{folder}"
        for folder in ("unit", "contract", "etcd", "embedded", "commands", "golden", "stories")
    ),
    *(f"tests/fault/test_{name}.py" for name in ("journal_crash_points", "journal_in_place", "kernel_sync")),
    *(f"tests/fault/test_{name}.py" for name in ("raft_port", "ceph", "log_archive_ceph", "s3")),
)
# Much of this code runs only in other processes, where no mutant is planted. A mutant there that none of the
# tests above reaches says nothing about the suite, so it is listed but not scored.
TESTED_IN_PROCESSES = ("cluster/", "raftkv/node/")
TESTED_HERE = ("cluster/backups/",)
NEARNESS_FACTOR = 4


class Campaign:
    """A pytest plugin that replaces the loop over the collected tests."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._prefixes = options.only or [""]
        self._catchers: set[tuple[Function, Test]] = set()  # Each test has caught a mutant of that function.
        self._reliable: set[Test] = set()  # These have passed again, on their own.
        self.score = 0.0
        self.summary = ""

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            raise session.Interrupted("some tests could not be collected")
        if self._options.no_servers:
            session.items = [item for item in session.items if not server_of(item)]
        places = tuple(prefix.partition(":")[0] for prefix in self._prefixes)
        functions = load([path for path in source_files() if path.startswith(places)])
        mutants = self._draw(functions)
        runner = Runner(session, functions)
        tests = _measure(session, runner, {probe for mutant in mutants for probe in mutant.probes()})
        runner.preload(tests)
        caught = tried = 0
        for mutant in mutants:
            probes, path = mutant.probes(), mutant.function.path
            reaching = [test for test in tests if not test.probes.isdisjoint(probes)]
            if reaching or path.startswith(TESTED_HERE) or not path.startswith(TESTED_IN_PROCESSES):
                tried += 1
                caught += self._is_caught(mutant, reaching, runner)
            else:
                print(f"not reached {mutant.name} (line {mutant.line})", flush=True)
        self.score = 100 * caught / max(1, tried)
        self.summary = f"seed {self._options.seed}: {caught} of {tried} mutants caught, {self.score:.1f}%"
        return True

    def _draw(self, functions: list[Function]) -> list[Mutant]:
        prefixes = self._prefixes
        mutants = [
            mutant
            for mutant in mutants_of(functions, self._options.kind or list(KINDS))
            if any(mutant.name == p or (mutant.name.startswith(p) and not p[-1:].isdigit()) for p in prefixes)
        ]
        if not mutants:
            raise pytest.UsageError(f"no mutant's name starts with {' or '.join(prefixes)}")
        print(f"drawing from {len(mutants)} mutants", flush=True)
        return sample(mutants, self._options.mutants, self._options.seed)

    def _is_caught(self, mutant: Mutant, reaching: list[Test], runner: Runner) -> bool:
        remaining = chosen = _within(self._options.seconds, self._by_promise(reaching, mutant))
        while remaining and (failure := runner.first_failure(remaining, mutant.plant)):
            test, how = failure
            # A test that also fails without the mutant proves nothing.
            if test in self._reliable or not runner.first_failure([test], prepare=lambda: None):
                self._reliable.add(test)
                self._catchers.add((mutant.function, test))
                print(f"caught {mutant.name}: {test.name} {how}", flush=True)
                return True
            remaining = remaining[remaining.index(test) + 1 :]
        print(f"SURVIVED {mutant.name} (line {mutant.line}) {len(chosen)} of its {len(reaching)} tests")
        print(mutant.change.describe(), flush=True)
        return False

    def _by_promise(self, tests: list[Test], mutant: Mutant) -> list[Test]:
        """Sorts the tests so that one that catches the mutant is likely to come soon.

        Hundreds of tests reach the core of Raft, and those of one file tend to miss the same bugs. So the
        files take turns, each with its fastest tests first. A test comes sooner for each word that its
        name shares with the mutant."""
        probe = mutant.probes()[0]
        words = _words(f"{mutant.function.name} {mutant.change.describe()}")
        spent_on: Counter[str] = Counter()
        ranks = {}
        for test in sorted(tests, key=lambda test: (probe not in test.probes, test.cpu_seconds)):
            file = test.name.partition("::")[0]
            spent_on[file] += test.cpu_seconds
            turn = spent_on[file] / NEARNESS_FACTOR ** len(words & _words(test.name))
            ranks[test] = (probe not in test.probes, (mutant.function, test) not in self._catchers, turn)
        return sorted(tests, key=ranks.get)


def _measure(session: pytest.Session, runner: Runner, probes: set[str]) -> list[Test]:
    """Returns the tests that fire any of these probes. The others are forgotten, to keep forks cheap."""
    tests = []
    for file in sorted({item.path for item in session.items}):
        measured = runner.measure(file)
        cpu_seconds = sum(test.cpu_seconds for test in measured)
        print(f"{file.relative_to(Path.cwd())}: {len(measured)} tests pass, {cpu_seconds:.1f} s", flush=True)
        tests += [replace(test, probes=fired) for test in measured if (fired := test.probes & probes)]
    return tests


def _within(cpu_seconds: float, tests: list[Test]) -> list[Test]:
    """Returns the first tests that fit into the time, but at least one."""
    spent = itertools.accumulate((test.cpu_seconds for test in tests), initial=0.0)
    return [test for test, before in zip(tests, spent, strict=False) if before < cpu_seconds]


@cache
def _words(text: str) -> set[str]:
    """Keeps only the start of each word, which its other forms share."""
    return set(re.findall("([a-z]{4})[a-z]*", text.lower()))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--mutants", type=int, default=300, help="the size of the sample (300)")
    parser.add_argument("--seed", type=int, default=0, help="selects the sample (0)")
    parser.add_argument(
        "--only", action="append", help="a folder, file, function or mutant, as in the output"
    )
    parser.add_argument("--kind", action="append", choices=KINDS, help="a kind of mutants (all)")
    parser.add_argument("--fast", action="store_true", help="run only the tests of plain scripts/test")
    parser.add_argument("--seconds", type=float, default=15, help="CPU time for the tests of one mutant (15)")
    parser.add_argument("--score", type=float, default=75, help="the lowest score that passes (75)")
    parser.add_argument("--no-servers", action="store_true", help="skip the tests that need Ceph or S3")
    options, arguments = parser.parse_known_args()
    campaign = Campaign(options)
    settings = [
        "-qq",
        "--tb=no",
        "-m",
        "not soak and not slow" if options.fast else "not soak",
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
