#!/usr/bin/env python3
"""Fuzzes every parser of external input: `scripts/campaigns/fuzz.py --inputs 1000000`.

The targets are in `tests/fuzz/targets.py`: the Raft port's handshake, frames and messages, the journal,
snapshots, the archived log, log entries, memberships, the identity file and HTTP. Each target runs in its own
process, with limits on time, traced allocations and address space.

With atheris, which `scripts/venv --dev` installs, fuzzing is coverage-guided, and the corpus is kept in
build/fuzz/samples/ for the next run. Without it, or with --engine mutation, the inputs are valid samples
mutated deterministically from the seed. A failing input is saved in build/fuzz/, the command to reproduce it
is printed, and the exit code is 1.
"""

from __future__ import annotations

import argparse
import importlib.util
import itertools
import re
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from installed import ROOT

FINDINGS = ROOT / "build" / "fuzz"
SECONDS_PER_THOUSAND_INPUTS = 30  # a slower target counts as hung
START_SECONDS_MAX = 600  # Instrumenting all modules takes over a minute on a busy machine.
INPUT_BYTES_MAX = 8192
HANG_SECONDS = 10
_DONE = re.compile(rb"Done ([0-9]+) runs in ")
_COVERED = re.compile(rb"cov: ([0-9]+)")
_SAVED = re.compile(rb"Test unit written to (\S+)")


@dataclass(frozen=True, slots=True)
class Outcome:
    target: str
    inputs: int
    seconds: float
    covered: str
    finding: str


def main() -> int:
    options = _options()
    if options.child:
        return _child(options)
    if options.input:
        return _reproduce(options)
    from tests.fuzz.targets import TARGETS

    targets = [TARGETS[name] for name in options.target or TARGETS]
    total = sum(target.share for target in targets)
    FINDINGS.mkdir(parents=True, exist_ok=True)
    print(f"fuzz: {options.inputs} inputs, engine {options.engine}, seed {options.seed}", flush=True)
    outcomes = []
    for target in targets:
        outcomes.append(_run(target.name, max(1, round(options.inputs * target.share / total)), options))
        print(_format(outcomes[-1]), flush=True)
    findings = [outcome for outcome in outcomes if outcome.finding]
    inputs, seconds = sum(each.inputs for each in outcomes), sum(each.seconds for each in outcomes)
    print(f"fuzz: {inputs} inputs in {seconds:.0f} s, {len(findings)} findings")
    return 1 if findings else 0


def _options() -> argparse.Namespace:
    atheris = importlib.util.find_spec("atheris") is not None
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--inputs", type=int, default=1_000_000, help="total number of inputs (default: 1000000)"
    )
    parser.add_argument("--seed", type=int, default=1, help="random seed (default: 1)")
    parser.add_argument("--target", action="append", help="fuzz only this target; repeatable")
    parser.add_argument(
        "--engine", choices=["atheris", "mutation"], default="atheris" if atheris else "mutation"
    )
    parser.add_argument("--input", type=Path, help="run --target on this file only")
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def _run(name: str, inputs: int, options: argparse.Namespace) -> Outcome:
    command = [sys.executable, __file__, "--child", "--target", name, "--inputs", str(inputs)]
    command += ["--seed", str(options.seed), "--engine", options.engine]
    started = time.monotonic()
    log = FINDINGS / f"{name}.log"
    with log.open("wb") as file:
        try:
            code = subprocess.run(
                command,
                stdout=file,
                stderr=file,
                timeout=START_SECONDS_MAX + inputs * SECONDS_PER_THOUSAND_INPUTS / 1000,
            ).returncode
        except subprocess.TimeoutExpired:
            code = None
    output = log.read_bytes()
    ran, covered, saved = _DONE.search(output), _COVERED.findall(output), _SAVED.search(output)
    finding = ""
    if code != 0 or ran is None:
        reproduce = (
            f"{sys.executable} scripts/campaigns/fuzz.py --target {name} --input {saved[1].decode()}"
            if saved
            else "see"
        )
        finding = f"{'timeout' if code is None else f'exit code {code}'}: {reproduce}   # {log}"
    number = int(ran[1]) if ran else 0
    return Outcome(
        name, number, time.monotonic() - started, covered[-1].decode() if covered else "-", finding
    )


def _format(outcome: Outcome) -> str:
    text = f"{outcome.target:24} {outcome.inputs:8} inputs  {outcome.seconds:7.1f} s"
    text += f"  coverage {outcome.covered:>6}"
    return text + (f"  FINDING {outcome.finding}" if outcome.finding else "")


# --- the child process of one target-----------------------------------------------------------------------


def _child(options: argparse.Namespace) -> int:
    (name,) = options.target
    if options.engine == "atheris":
        return _guided(name, options)
    from tests.fuzz.mutation import inputs
    from tests.fuzz.targets import TARGETS
    from tests.fuzz.watch import Watch, limit_memory

    target = TARGETS[name]
    watch = Watch(target)
    limit_memory()
    started = time.monotonic()
    for data in itertools.islice(inputs(target.samples(), options.seed), options.inputs):
        try:
            watch.run(data)
        except BaseException:
            saved = FINDINGS / f"{name}-{watch.inputs}.input"
            saved.write_bytes(data)
            print(f"Test unit written to {saved}")
            raise
    print(f"slowest {watch.slowest_s:.4f} s, most memory {watch.hungriest_bytes} bytes")
    print(f"Done {watch.inputs} runs in {time.monotonic() - started:.0f} second(s)")
    return 0


def _guided(name: str, options: argparse.Namespace) -> int:
    import atheris

    with atheris.instrument_imports(include=["raftkv"]):
        from tests.fuzz.targets import TARGETS
    from tests.fuzz.watch import Watch, limit_memory

    target = TARGETS[name]
    samples = FINDINGS / "samples" / name
    samples.mkdir(parents=True, exist_ok=True)
    for number, sample in enumerate(target.samples()):
        (samples / f"{number:03}").write_bytes(sample)
    watch = Watch(target)
    arguments = [
        *(sys.argv[0], str(samples), f"-runs={options.inputs}", f"-seed={options.seed}"),
        *(f"-max_len={INPUT_BYTES_MAX}", f"-timeout={HANG_SECONDS}", f"-artifact_prefix={FINDINGS}/{name}-"),
    ]
    atheris.Setup(arguments, watch.run)
    limit_memory()
    atheris.Fuzz()
    return 0


def _reproduce(options: argparse.Namespace) -> int:
    from tests.fuzz.targets import TARGETS
    from tests.fuzz.watch import Watch

    (name,) = options.target
    Watch(TARGETS[name]).run(options.input.read_bytes())
    print("the input was parsed or rejected within the limits")
    return 0


if __name__ == "__main__":
    sys.exit(main())
