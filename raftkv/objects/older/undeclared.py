"""Keeps a program from diverging if it relies on hooks that it has not declared. No I/O.

Up to release 0.11.0, such a program had its hooks guessed. Now their calls are nested, which is right only if
every process makes them. No single process can know that, but a checkpoint shows it (`checkpointer.py`). So a
guess decides no result here. It makes a *suspect* of a function, which brings the next checkpoint forward.

    what this process finds                                      what it does
    a guessed entry runs a suspect                               stops
    the log has calls of guessed hooks, and it declares none     stops before it writes
    a declared entry runs a suspect                              compares; on a guessed log, it then stops
    a declared entry follows guessed ones                        compares, once for each method

The last row is for a process of 0.11.0, which may have a suspect and does not report it. A program that
passes `hooks="declared"` vouches for its declarations, so none of this applies to it.
"""

from __future__ import annotations

from raftkv.objects import hooks
from raftkv.objects.log import Entry, ReplicaError, Rule
from raftkv.objects.older.definitions import GuessedHook


class UndeclaredHooks:
    """What one replica knows about undeclared hooks. Without `is_checking`, it suspects nothing."""

    def __init__(self, *, is_checking: bool) -> None:
        self.is_checking = is_checking
        self._guessed_rule: Rule | None = None  # that of the latest guessed entry, if there was one
        self._uses_guessed_hooks = False  # whether a guessed hook has made a call since any declared entry
        self._suspect: str | None = None  # the advice about the latest one
        self._seen: set[str] = set()  # the suspects, and the methods of the last row
        # Both are about the entries since the state was last compared.
        self.needs_comparison = False
        self.has_new_doubt = False  # If so, the comparison can't wait.
        # Set once a process that is leaving has applied all its own calls. One more comparison covers those,
        # and it leaves later ones to the processes that make them.
        self.is_stopping = False
        self._has_compared_last = False

    def note_entry(self, entry: Entry) -> None:
        """Call this for each entry, before it is applied."""
        if entry.rule is Rule.DECLARED:
            self._uses_guessed_hooks = False
        elif entry.rule is not Rule.NESTED:
            self._guessed_rule = entry.rule
            self._uses_guessed_hooks |= bool(entry.origins)

    def note_method(self, label: str) -> None:
        """Notes that a declared entry calls a method that the application has written."""
        if self.is_checking and self._guessed_rule is not None:
            self._doubt(label)

    def note_suspect(self, suspect: GuessedHook) -> None:
        self.needs_comparison |= not self._has_compared_last
        if self._doubt(f"{suspect.name} {suspect.location}"):
            self._suspect = self._advice_on(suspect)

    def note_comparison(self) -> None:
        self.needs_comparison = self.has_new_doubt = False
        self._has_compared_last = self.is_stopping

    def check_may_write(self) -> None:
        """Raises ReplicaError if a declared entry would turn the hooks of older processes into nested
        calls."""
        if self.is_checking and self._uses_guessed_hooks and not hooks.is_any_declared():
            raise ReplicaError(
                "the log has calls of hooks that an earlier release guessed, but this program declares none. "
                f"Add {self._decorator('NAME')} to each function that makes replicated calls in only some "
                'processes. If they all have it already, pass hooks="declared" to the Replica'
            )

    def reliance(self) -> ReplicaError | None:
        """Returns the error for a program whose results have depended on a guess, if this is one."""
        if self._suspect is None or self._guessed_rule is None:
            return None
        return ReplicaError(
            f"hooks are no longer guessed, as they were for this log. {self._suspect}. If every process has "
            'it, and its calls are to be part of the method, pass hooks="declared" to the Replica instead'
        )

    def advice(self) -> str:
        """Returns the advice for processes that have diverged."""
        return self._suspect or (
            "If only some processes have a function that makes replicated calls, declare it with @hook"
        )

    def _doubt(self, subject: str) -> bool:
        """Returns whether the subject is new."""
        is_new = subject not in self._seen
        self._seen.add(subject)
        self.has_new_doubt |= is_new
        self.needs_comparison |= is_new
        return is_new

    def _advice_on(self, suspect: GuessedHook) -> str:
        # The digest tells apart functions of one name, such as lambdas.
        name = f"{suspect.identity()[0].removeprefix('#')[:6]}/{suspect.name}"
        return (
            f"{suspect.name} ({suspect.location}) makes replicated calls. If it is a hook, declare it with "
            f"{self._decorator(name)} where you register it"
        )

    def _decorator(self, name: str) -> str:
        """Returns the declaration under which a function keeps the results of the guess."""
        if self._guessed_rule is Rule.GUESSED_EACH:
            return f'@raftkv.objects.hook("{name}", each_process=True)'
        decorator = f'@raftkv.objects.hook(match="arguments", name="{name}")'
        if self._guessed_rule is Rule.GUESSED:
            return f"{decorator}, or with each_process=True if the program is from release 0.3.0,"
        return decorator
