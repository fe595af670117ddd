"""Decides whether the calls that hooks make go through the log, and names those that do. No I/O.

A *hook* is a function that a replicated method finds in a variable, and that only some processes may have:

    settings.on_change = lambda name: jobs.put(name)  # `jobs` is replicated too

A method's own code runs in every process, so the replicated calls that it makes are applied on the spot, as
*nested* calls. If `jobs.put` were applied like that, only the processes with the hook would have the job. So
a hook's call goes through the log, which takes it once, however many processes make it. `older/` tells hooks
from a method's own code, and `Origins` says when two calls are the same.

All processes must treat an entry alike, so its id says whether it *has hooks* (`Entry.has_hooks`). In an
entry without hooks, all calls are nested. Release 0.2.0 wrote only such entries.
"""

from __future__ import annotations

import logging

from raftkv.client.compat import Compat
from raftkv.objects.log import Entry
from raftkv.objects.state.fingerprints import fingerprint

log = logging.getLogger("raftkv.objects")


class HookRule:
    """Decides whether the entries that this process writes have hooks. The first of these applies:

    1. The program's choice, which is the `hooks` argument of its Replica.
    2. The last entry of the log. An upgraded program thus keeps its results, and agrees with older processes.
    3. A new log has hooks, unless `RAFTKV_COMPAT` says that the program was written for release 0.2.0.
    """

    def __init__(self, prefix: str, chosen: bool | None) -> None:
        self._prefix = prefix
        self._chosen = chosen  # None if the program has made no choice
        self._log_has_hooks = not Compat.LIVE_RESULTS.enabled()  # the result of rules 2 and 3
        # Whether any entry so far held a call that a hook made, which shows that the program uses hooks.
        self._hooks_are_in_use = False
        self._warned: set[str] = set()  # the log events, each of which is written once

    @property
    def has_hooks(self) -> bool:
        return self._log_has_hooks if self._chosen is None else self._chosen

    def note_entry(self, entry: Entry) -> None:
        """Call this for each entry, before it is applied."""
        if entry.origins:
            self._hooks_are_in_use = True
        writer_lacks_hooks = entry.version is None  # Only release 0.2.0 writes no version.
        if writer_lacks_hooks and self._hooks_are_in_use:
            # The exception to rule 2: following this writer would make the processes with hooks diverge.
            self._warn_of_old_writer()
            return
        self._log_has_hooks = entry.has_hooks

    def _warn_of_old_writer(self) -> None:
        if "hooks_unsupported" not in self._warned:
            self._warned.add("hooks_unsupported")
            reason = (
                "a process of 0.2.0 writes here, and repeats the calls of any hook that it has; upgrade it"
            )
            log.warning("hooks_unsupported prefix=%r reason=%s", self._prefix, reason)

    def note_call_of_hook(self) -> None:
        """Warns a program that has made no choice, because it may expect the call to be nested."""
        if self._chosen is None and "call_deferred" not in self._warned:
            self._warned.add("call_deferred")
            advice = (
                "a replicated method made a call through a hook, a table or an alias, so that call runs "
                "afterwards and returns a future. Pass hooks=True to the Replica if that is meant, or "
                "hooks=False to run it as part of the method"
            )
            log.warning("call_deferred prefix=%r advice=%s", self._prefix, advice)


class Origins:
    """Names the calls that hooks make during call `number` of an entry. `given` has the names so far.

    Such a name is the call's *origin*, and the log takes each origin once. Calls of two processes have the
    same origin if all of these are the same:

        the cause        the entry, and the call in it, that ran the hook
        the hook         its identity
        the call         its object, method and arguments
        the repetition   how many such calls the process has made before
    """

    def __init__(self, entry_id: str, number: int) -> None:
        self.given: list[str] = []
        self._cause = entry_id, number
        self._counts: dict[str, int] = {}  # how often each call was made, by its digest

    def next_for(self, hook: object, call: object) -> str:
        """Returns the origin of a call. `hook` is plain data that identifies the hook in every process.

        Only equal calls are numbered, because others may come from hooks that some processes lack.
        """
        digest = fingerprint((*self._cause, hook, call)).removeprefix("#")
        self._counts[digest] = self._counts.get(digest, 0) + 1
        self.given.append(f"{digest}-{self._counts[digest]}")
        return self.given[-1]
