"""Chooses the `Rule` of each entry, and warns a program whose hooks have to be guessed. No I/O.

    release    its entries    what it does with a call that looks like a hook's
    0.2.0      no version     runs it on the spot                     Rule.NESTED
    0.3.0      no mark        appends it in each process              Rule.GUESSED_EACH
    0.4.0      no mark        appends it once for all processes       Rule.GUESSED_ONCE

The entries of 0.3.0 and 0.4.0 look alike, so `Release` tells them apart by their traces in the log.
"""

from __future__ import annotations

import logging
import warnings
from collections.abc import Iterable
from typing import Final, Literal, NamedTuple

from raftkv.client.compat import Compat
from raftkv.objects.calls import method_called_by
from raftkv.objects.log import QUIET_CHECKPOINT, Entry, Rule

log = logging.getLogger("raftkv.objects")

Choice = bool | Literal["declared"] | None  # the `hooks` argument of a Replica

_GUESSES: Final = {
    Rule.GUESSED_ONCE: "its calls run after the method, and equal ones of several processes count as one",
    Rule.GUESSED_EACH: "its calls run after the method, and count for each process, as in release 0.3.0",
}
_GUESSING: Final = frozenset((Rule.GUESSED, *_GUESSES))


class HookWarning(UserWarning):
    """A replica has had to guess whether a function is a hook, so its totals may be wrong."""


class Place(NamedTuple):
    """A function that a warning is about."""

    name: str
    file: str
    line: int


class HookRule:
    """Decides the rule of the entries that this process writes. The first of these applies:

    1. The program's choice, which is the `hooks` argument of its Replica.
    2. The last entry of the log. An upgraded program thus keeps its results, and agrees with older processes.
    3. A new log has the rule of 0.4.0, or that of 0.2.0 if `RAFTKV_COMPAT` asks for it.
    """

    def __init__(self, prefix: str, choice: Choice) -> None:
        self._prefix = prefix
        self._chosen = _rule_for(choice)  # None if the program has made no choice
        self._of_log = Rule.NESTED if Compat.LIVE_RESULTS.enabled() else Rule.GUESSED_ONCE  # rules 2 and 3
        # Release 0.4.0 introduced the choice, so a program that makes one is not from 0.3.0.
        self.release = Release(Rule.GUESSED if self._chosen is None else Rule.GUESSED_ONCE)
        # Whether any entry so far held a call that a hook made, which shows that the program uses hooks.
        self._hooks_are_in_use = False
        self._has_guessed_entries = False
        self._warned: set[str | Place] = set()  # the log events and the functions; each gets one warning
        self.raised_warning: HookWarning | None = None  # the first that a filter has turned into an error

    @property
    def for_writes(self) -> Rule:
        rule = self._chosen or self._of_log
        return self.release.rule if rule is Rule.GUESSED else rule

    @property
    def has_hooks(self) -> bool:
        return self.for_writes is not Rule.NESTED

    @property
    def may_guess(self) -> bool:
        """False while both the program and its log have only declared hooks."""
        return self._chosen is not Rule.DECLARED or self._has_guessed_entries

    def note_entry(self, entry: Entry) -> None:
        """Call this for each entry, before it is applied."""
        self._hooks_are_in_use |= bool(entry.origins)
        is_guessed = entry.rule in _GUESSING
        self._has_guessed_entries |= is_guessed
        if entry.version is None and self._hooks_are_in_use:
            # The exception to rule 2: following this writer would make the processes with hooks diverge.
            self._warn_of_old_writer()
        else:
            # A writer that has seen no trace of 0.4.0 must not lead the others back to 0.3.0's rule.
            self._of_log = Rule.GUESSED if is_guessed else entry.rule

    def note_call_of_hook(self, rule: Rule) -> None:
        """Tells the log of a program that has made no choice, because it may expect the call to be nested."""
        if self._chosen is None and rule in _GUESSING and self._is_first("call_deferred"):
            advice = (
                "a replicated method made a call through a hook, a table or an alias, so that call runs "
                'afterwards and returns a future. Declare the hooks, and pass hooks="declared" to the Replica'
            )
            log.warning("call_deferred prefix=%r advice=%s", self._prefix, advice)

    def warn_of_guess(self, place: Place, rule: Rule, *, is_declared: bool) -> None:
        """Warns once of a function that was guessed to be a hook, or not to be one although it is declared.

        This runs inside a replicated method, which an error would cut short in this process only. So if a
        filter makes the warning an error, it is kept in `raised_warning`.
        """
        if self._chosen is Rule.DECLARED or not self._is_first(place):
            return
        guess = f"is a hook: {_GUESSES[rule]}" if rule in _GUESSES else "is part of a replicated method"
        text = f"raftkv guesses that {place.name} {guess}. "
        text += f'Add hooks="declared" to the Replica for {self._prefix!r}'
        if is_declared:
            text += ", without which @hook has no effect"
        else:
            option = ", each_process=True" if rule is Rule.GUESSED_EACH else ""
            text += (
                ", and it runs as part of the method. If it really is a hook, which some processes may lack, "
                f'first deploy it with the decorator @raftkv.objects.hook("{place.name}"{option})'
            )
        try:
            warnings.warn_explicit(text, HookWarning, place.file, place.line)
        except HookWarning as warning:
            self.raised_warning = self.raised_warning or warning

    def _warn_of_old_writer(self) -> None:
        if self._is_first("hooks_unsupported"):
            reason = (
                "a process of 0.2.0 writes here, and repeats the calls of any hook that it has; upgrade it"
            )
            log.warning("hooks_unsupported prefix=%r reason=%s", self._prefix, reason)

    def _is_first(self, subject: str | Place) -> bool:
        is_first = subject not in self._warned
        self._warned.add(subject)
        return is_first


class Release:
    """Finds out whether the program on a log is from release 0.3.0 or 0.4.0, which stored no version.

    trace                                                         release
    an origin, or a checkpoint that is marked as quiet            0.4.0; this outranks any other trace
    a checkpoint without that mark, of objects that need it       0.3.0
    a call without an origin that a hook may have made            0.3.0

    Without any trace, no hook has made a call in the log, and hooks count once, as they do in a new log.
    Until there is a trace, `rule` is GUESSED, so this process writes the same entries as 0.4.0 would.
    """

    def __init__(self, rule: Rule) -> None:
        self.rule = rule
        self._calls = 0  # how many have been studied
        # The positions of each method's first and last call.
        self._first: dict[str, int] = {}
        self._last: dict[str, int] = {}

    def study(self, entries: Iterable[Entry], *, has_candidates: bool) -> None:
        """Call this once for all entries that have arrived, before the first of them is applied."""
        for entry in entries:
            if _shows_counting_once(entry):
                self.rule = Rule.GUESSED_ONCE
            elif self.rule is Rule.GUESSED and _shows_counting_each(entry, has_candidates):
                self.rule = Rule.GUESSED_EACH
            elif self.rule is entry.rule is Rule.GUESSED:
                for method in map(method_called_by, entry.calls):
                    self._calls += 1
                    self._first.setdefault(method, self._calls)
                    self._last[method] = self._calls

    def rule_for_hook(self, cause: str, method: str) -> Rule:
        """Returns how a hook counts that is run by the method `cause` in an unmarked entry, and calls
        `method`. If it has done so under 0.3.0, the log has a call of `method` after one of `cause`."""
        if self.rule is Rule.GUESSED and self._first.get(cause, self._calls) < self._last.get(method, 0):
            self.rule = Rule.GUESSED_EACH
        return Rule.GUESSED_ONCE if self.rule is Rule.GUESSED else self.rule


def _rule_for(choice: Choice) -> Rule | None:
    if choice is None:
        return None
    if not isinstance(choice, str):
        return Rule.GUESSED_ONCE if choice else Rule.NESTED
    if choice != "declared":
        raise ValueError(f'hooks must be "declared", True, False or None, not {choice!r}')
    return Rule.DECLARED


def _shows_counting_once(entry: Entry) -> bool:
    if entry.rule is Rule.GUESSED:
        return bool(entry.origins) or QUIET_CHECKPOINT in entry.id
    return entry.rule is Rule.GUESSED_ONCE


def _shows_counting_each(entry: Entry, has_candidates: bool) -> bool:
    if entry.rule is Rule.GUESSED:
        return entry.starts_checkpoint and has_candidates
    return entry.rule is Rule.GUESSED_EACH
