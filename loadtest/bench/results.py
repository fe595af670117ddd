"""The turns of a run, and their file.

The file has one JSON object on each line: an `About`, and then each `Turn` as soon as it has ended. So a run
that crashes keeps what it has measured.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

import msgspec

from loadtest.bench.estimates import Estimate, estimate


class About(msgspec.Struct, frozen=True, tag="about"):
    date: str
    commit: str
    machine: str
    versions: dict[str, str]  # by system
    keys: int  # in the heavy jobs
    deployed_keys: int = 0


class Turn(msgspec.Struct, frozen=True, tag="turn", omit_defaults=True):
    """A turn that has failed has an `error`, and may lack some figures."""

    case: str
    side: str
    round: int
    figures: dict[str, float]
    error: str = ""


class Comparison(NamedTuple):
    """A figure of `side`, divided by that of `other` in the same round."""

    case: str
    figure: str
    side: str
    other: str

    def __str__(self) -> str:
        return f"{self.case}: {self.figure} of {self.side} against {self.other}"


class Results:
    def __init__(self, about: About, turns: Iterable[Turn] = ()) -> None:
        self.about = about
        self._turns: dict[tuple[str, str], dict[int, Turn]] = defaultdict(dict)
        for turn in turns:
            self.add(turn)

    def add(self, turn: Turn) -> None:
        self._turns[turn.case, turn.side][turn.round] = turn

    def turns(self, case: str, side: str) -> list[Turn]:
        return list(self._turns.get((case, side), {}).values())

    def sides(self, case: str) -> list[str]:
        return sorted(side for its_case, side in self._turns if its_case == case)

    def next_round(self) -> int:
        """Returns a number above that of every round so far."""
        return max((max(rounds) + 1 for rounds in self._turns.values()), default=0)

    def failed(self) -> list[Turn]:
        return [turn for rounds in self._turns.values() for turn in rounds.values() if turn.error]

    def by_round(self, case: str, figure: str, side: str) -> dict[int, float]:
        return {turn.round: turn.figures[figure] for turn in self.turns(case, side) if figure in turn.figures}

    def median(self, case: str, figure: str, side: str) -> float | None:
        values = self.by_round(case, figure, side).values()
        return median(values) if values else None

    def ratio(self, comparison: Comparison) -> Estimate | None:
        """Returns None if too few rounds have the figure for both sides."""
        case, figure, side, other = comparison
        ours, theirs = self.by_round(case, figure, side), self.by_round(case, figure, other)
        return estimate(ours[number] / theirs[number] for number in ours.keys() & theirs.keys())


def append(path: Path, line: About | Turn) -> None:
    with path.open("ab") as file:
        file.write(msgspec.json.encode(line) + b"\n")


def read(path: Path) -> Results:
    """Raises OSError, or ValueError if this is not the file of a run."""
    try:
        lines = msgspec.json.Decoder(About | Turn).decode_lines(path.read_bytes())
    except msgspec.DecodeError as error:
        raise ValueError(f"{path} is not the file of a run: {error}") from error
    if not lines or not isinstance(lines[0], About):
        raise ValueError(f"{path} is not the file of a run: its first line does not describe one")
    return Results(lines[0], (line for line in lines if isinstance(line, Turn)))


def markdown(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Returns a table. Its cells are not padded, so that a new figure changes only its own line."""
    first, *rest = (f"| {' | '.join(cells)} |" for cells in (headings, *rows))
    return "\n".join([first, "|---" * len(headings) + "|", *rest])
