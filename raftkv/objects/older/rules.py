"""Chooses the `Rule` of each entry, and warns a program whose hooks have to be guessed. No I/O.

    release    its entries    what it does with a call that looks like a hook's
    0.2.0      no version     runs it on the spot                     Rule.NESTED
    0.3.0      no mark        appends it in each process              Rule.GUESSED_EACH
    0.4.0      no mark        appends it once for all processes       Rule.GUESSED_ONCE

Ordinary entries of 0.3.0 and 0.4.0 look alike. But only 0.4.0 stores origins, and marks the checkpoints of
objects that keep listeners out of their state. A log without either trace counts as that of 0.3.0.
"""

from __future__ import annotations

import logging
import warnings
from typing import Final, Literal, NamedTuple

from raftkv.client.compat import Compat
from raftkv.objects.log import QUIET_CHECKPOINT, Entry, Rule

log = logging.getLogger("raftkv.objects")

Choice = bool | Literal["declared"] | None  # the `hooks` argument of a Replica

_GUESSES: Final = {
    Rule.GUESSED_ONCE: "its calls run after the method, and equal ones of several processes count as one",
    Rule.GUESSED_EACH: "its calls run after the method, and count for each process, as in release 0.3.0",
}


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
        # Whether the program is known to have run with 0.4.0's rule. That release introduced the choice.
        self._counts_once = self._chosen is not None
        # Whether any entry so far held a call that a hook made, which shows that the program uses hooks.
        self._hooks_are_in_use = False
        self._has_guessed_entries = False
        self._warned: set[str | Place] = set()  # the log events and the functions; each gets one warning
        self.raised_warning: HookWarning | None = None  # the first that a filter has turned into an error

    @property
    def for_writes(self) -> Rule:
        return self._chosen or self._of_log

    @property
    def has_hooks(self) -> bool:
        return self.for_writes is not Rule.NESTED

    @property
    def may_guess(self) -> bool:
        """False while both the program and its log have only declared hooks."""
        return self._chosen is not Rule.DECLARED or self._has_guessed_entries

    def note_entry(self, entry: Entry) -> Rule:
        """Call this for each entry, before it is applied. Returns the rule by which to apply it."""
        self._hooks_are_in_use |= bool(entry.origins)
        self._counts_once |= _shows_counting_once(entry)
        guessed = Rule.GUESSED_ONCE if self._counts_once else Rule.GUESSED_EACH
        rule = entry.rule or guessed
        self._has_guessed_entries |= rule in _GUESSES
        if entry.version is None and self._hooks_are_in_use:
            # The exception to rule 2: following this writer would make the processes with hooks diverge.
            self._warn_of_old_writer()
        else:
            # A writer that has seen no trace of 0.4.0 must not lead the others back to 0.3.0's rule.
            self._of_log = guessed if rule in _GUESSES else rule
        return rule

    def note_call_of_hook(self, rule: Rule) -> None:
        """Tells the log of a program that has made no choice, because it may expect the call to be nested."""
        if self._chosen is None and rule in _GUESSES and self._is_first("call_deferred"):
            advice = (
                "a replicated method made a call through a hook, a table or an alias, so that call runs "
                'afterwards and returns a future. Declare the hooks, and pass hooks="declared" to the Replica'
            )
            log.warning("call_deferred prefix=%r advice=%s", self._prefix, advice)

    def warn_of_guess(self, place: Place, rule: Rule, *, is_hook: bool, is_declared: bool) -> None:
        """Warns once of a function that was guessed to be a hook, or not to be one although it is declared.

        This runs inside a replicated method, which an error would cut short in this process only. So if a
        filter makes the warning an error, it is kept in `raised_warning`.
        """
        if self._chosen is Rule.DECLARED or not self._is_first(place):
            return
        guess = f"is a hook: {_GUESSES[rule]}" if is_hook else "is part of a replicated method"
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


def _rule_for(choice: Choice) -> Rule | None:
    if choice is None:
        return None
    if not isinstance(choice, str):
        return Rule.GUESSED_ONCE if choice else Rule.NESTED
    if choice != "declared":
        raise ValueError(f'hooks must be "declared", True, False or None, not {choice!r}')
    return Rule.DECLARED


def _shows_counting_once(entry: Entry) -> bool:
    if entry.rule is None:
        return bool(entry.origins) or QUIET_CHECKPOINT in entry.id
    return entry.rule is Rule.GUESSED_ONCE
