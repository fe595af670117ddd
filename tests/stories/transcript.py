"""Formats cluster events as text, one per line, merging identical events of several nodes."""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.kv.command import decode_entry
from raftkv.kv.operations import Adopt, BeginTerm, Put
from raftkv.raft.membership import decode_membership
from raftkv.raft.messages import (
    COMMANDS,
    MEMBERSHIP,
    AppendEntries,
    AppendReply,
    Commit,
    Echo,
    Entry,
    HealthReport,
    Heartbeat,
    Message,
    PreVote,
    PreVoteReply,
    ReadIndexReply,
    RequestVote,
    SnapshotInstalled,
    SnapshotOffer,
    StateHash,
    VoteReply,
)
from raftkv.storage.snapshot.codec import decode_manifest


@dataclass(slots=True)
class Line:
    time_ms: int
    sources: list[str]
    targets: list[str]  # empty for an event that is not a message
    text: str

    def __str__(self) -> str:
        who = ", ".join(self.sources) + (" → " + ", ".join(self.targets) if self.targets else "")
        return f"{self.time_ms:5} ms  {who:16}  {self.text}"


class Transcript:
    def __init__(self) -> None:
        self._lines: list[Line] = []
        # Heartbeat rounds that were shown, so their replies are too.
        self._rounds: set[tuple[str, int]] = set()
        # (follower, leader, term) -> last acknowledged index.
        self._matched: dict[tuple[str, str, int], int] = {}

    def event(self, now: float, source: str, text: str) -> None:
        self._add(Line(round(now * 1000), [source], [], text))

    def message(self, now: float, source: str, target: str, message: Message) -> None:
        if self._is_informative(source, target, message):
            self._add(Line(round(now * 1000), [source], [target], describe(message)))

    def add_text(self, text: str) -> None:
        self._lines.append(Line(0, [], [], text))

    def take(self) -> list[str]:
        lines, self._lines = self._lines, []
        return [str(line) if line.sources else line.text for line in lines]

    def _add(self, new: Line) -> None:
        """Merges the line with a simultaneous one that differs only in sender or recipient."""
        for line in reversed(self._lines):
            if line.time_ms != new.time_ms:
                break
            if line.text == new.text and line.sources == new.sources and new.targets:
                line.targets += [target for target in new.targets if target not in line.targets]
                return
            if line.text == new.text and line.targets == new.targets:
                line.sources += [source for source in new.sources if source not in line.sources]
                return
        self._lines.append(new)

    def _is_informative(self, source: str, target: str, message: Message) -> bool:
        match message:
            case AppendEntries(entries=()) | StateHash() | HealthReport():
                return False
            case Heartbeat(_, sequence):
                self._rounds.add((source, sequence))
            case Echo(_, sequence):
                return (target, sequence) in self._rounds
            case AppendReply(term, _, True, index):
                previous = self._matched.get((source, target, term))
                self._matched[source, target, term] = index
                return previous != index
        return True


def describe(message: Message) -> str:
    name = type(message).__name__
    match message:
        case PreVote(term, index, last_term) | RequestVote(term, index, last_term):
            return f"{name} for term {term}; my log ends with entry {index} of term {last_term}"
        case PreVoteReply(_, granted) | VoteReply(_, granted):
            return f"{name} {'yes' if granted else 'no'}"
        case AppendEntries(_, _, previous, previous_term, _, entries):
            listed = ", ".join(f"{previous + n} {content(entry)}" for n, entry in enumerate(entries, 1))
            return f"{name} {listed}; after entry {previous} of term {previous_term}"
        case AppendReply(_, _, True, index):
            return f"{name} my disk has entry {index}"
        case AppendReply(term, _, False, index):
            return f"{name} no; my term is {term}, try after entry {index}"
        case Commit(_, index):
            return f"{name} entry {index}"
        case SnapshotOffer(_, _, manifest):
            return f"{name} up to entry {decode_manifest(manifest).index}"
        case SnapshotInstalled(_, index):
            return f"{name} up to entry {index}"
        case ReadIndexReply(_, _, index):
            return f"{name} entry {index}"
    return name


def content(entry: Entry) -> str:
    if entry.payload[:1] == MEMBERSHIP:
        membership = decode_membership(entry.payload)
        learners = [f", learner {name}" for name in membership.learners]
        unknown = [
            f", disk of {name} unknown" for name in membership.learners if not membership.instance(name)
        ]
        return f"[members {' '.join(membership.voters)}{''.join(learners + unknown)}]"
    if entry.payload[:1] != COMMANDS:
        return "[no-op]"
    _, commands = decode_entry(entry.payload[1:])
    if isinstance(commands[0], BeginTerm):
        return "[settings]"
    if isinstance(commands[0], Adopt):
        return "[cluster ID]"
    puts = (
        f"{command.key.decode()}={command.value.decode()}" for command in commands if isinstance(command, Put)
    )
    return f"[{' '.join(puts)}]"
