"""Makes the methods of PySyncObj's `ReplLockManager` awaitable.

The manager wraps a replicated object, and its own methods are not replicated, so `interceptor.py` does not
see them. Their outcome is available through a callback, which is turned into a future here.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from raftkv.objects.calls import Call
from raftkv.objects.pysyncobj_adapter import SUCCESS, CallFailed
from raftkv.objects.results import Home


def awaitable_lock_method(manager: Any, method: str, home: Home) -> Callable[..., Any]:
    """ReplLockManager's methods return None unless they block. This wraps one to return a Call."""
    original = getattr(manager, method)

    @wraps(original)
    def awaitable(lockID: Any, callback: Any = None, sync: bool = False, timeout: Any = None) -> Any:
        if sync or callback is not None:
            return original(lockID, callback, sync, timeout)
        call = Call(method, home, timeout)

        def done(result: Any, error: Any) -> None:
            if error == SUCCESS:
                call.complete(result)
            else:
                call.fail(error if isinstance(error, Exception) else CallFailed(error, f"{method} failed"))

        original(lockID, done)
        return call

    return awaitable
