"""Whether the entries of a process have hooks. No I/O.

A method's own code runs in every process, so its nested calls are applied on the spot. A function that the
method finds in a variable may be a *hook* of one process, or an entry of a table that all of them have. No
process can know which, and none needs to: such a call goes through the log, which takes it once.
`nesting.py` defines a method's own code, and `origins.py` when two calls are the same.

In an entry without hooks, all calls are nested.
"""

from __future__ import annotations

import logging

from raftkv.client.compat import Compat
from raftkv.objects.log import Entry

log = logging.getLogger("raftkv.objects")


class HookRule:
    """Decides whether this process's entries have hooks. Unless the program has `chosen`, they follow the
    log, which keeps an upgraded program's results, and agrees with its older processes.

    Neither the code nor an empty log shows whether a program was written for release 0.2.0, which had no
    hooks. Only `RAFTKV_COMPAT` does. Without it, this class warns where such a program gets other results.
    """

    def __init__(self, prefix: str, chosen: bool | None) -> None:
        self._prefix = prefix
        self._chosen = chosen
        self._log_has_hooks = not Compat.LIVE_RESULTS.enabled()  # until an entry says otherwise
        self._log_has_calls_of_hooks = False
        self._warned: set[str] = set()  # of these events

    @property
    def has_hooks(self) -> bool:
        return self._log_has_hooks if self._chosen is None else self._chosen

    def note_entry(self, entry: Entry) -> None:
        self._log_has_calls_of_hooks |= bool(entry.origins)
        is_from_0_2_0 = entry.version is None
        if not is_from_0_2_0 or not self._log_has_calls_of_hooks:
            self._log_has_hooks = entry.has_hooks
        # Following 0.2.0 now would not undo what it has applied twice, and would make real hooks diverge.
        elif self._is_first("hooks_unsupported"):
            reason = (
                "a process of 0.2.0 writes here, and repeats the calls of any hook that it has; upgrade it"
            )
            log.warning("hooks_unsupported prefix=%r reason=%s", self._prefix, reason)

    def note_call_of_hook(self) -> None:
        if self._chosen is None and self._is_first("call_deferred"):
            advice = (
                "a replicated method made a call through a hook, a table or an alias, so that call runs "
                "afterwards and returns a future. Pass hooks=True to the Replica if that is meant, or "
                "hooks=False to run it as part of the method"
            )
            log.warning("call_deferred prefix=%r advice=%s", self._prefix, advice)

    def _is_first(self, event: str) -> bool:
        is_first = event not in self._warned
        self._warned.add(event)
        return is_first
