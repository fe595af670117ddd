"""PySyncObj's decorators and classes, with the types that they have in a replica.

PySyncObj has no annotations. pyright infers from its source that a replicated method may return None, and so
rejects `await counter.inc()`. At run time, the names here are PySyncObj's own objects.

A replicated call has the type `Any`, because its result depends on where it is made. It is a future in the
application, including its callbacks that a replicated method invokes (`@hook`). It is the method's own result
inside another replicated method, or with `sync=True`.
"""

from __future__ import annotations

from collections.abc import Callable, ItemsView, KeysView, ValuesView
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Protocol, overload

from raftkv.objects.pysyncobj_adapter import PYSYNCOBJ

P = ParamSpec("P")


class Method(Protocol[P]):
    """A replicated method. Its arguments are checked unless the call has one of PySyncObj's keywords, which
    a ParamSpec can't add to them."""

    @overload
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Any: ...
    @overload
    def __call__(self, *args: Any, sync: bool, **kwargs: Any) -> Any: ...
    @overload
    def __call__(self, *args: Any, timeout: float | None, **kwargs: Any) -> Any: ...
    @overload
    def __call__(self, *args: Any, callback: Callable[[Any, Any], object] | None, **kwargs: Any) -> Any: ...
    @overload
    def __call__(self, *args: Any, _doApply: bool, **kwargs: Any) -> Any: ...


class Decorator(Protocol):
    """`@replicated`, or `@replicated(ver=1)`."""

    @overload
    def __call__(self, method: Callable[Concatenate[Any, P], object], /) -> Method[P]: ...
    @overload
    def __call__(self, *, ver: int = 0, timeout: float | None = None) -> Decorator: ...


replicated: Decorator = PYSYNCOBJ.replicated
replicated_sync: Decorator = PYSYNCOBJ.replicated_sync

if TYPE_CHECKING:

    class SyncObjConsumer: ...

    class ReplCounter(SyncObjConsumer):
        set: Method[...]
        add: Method[...]
        sub: Method[...]
        inc: Method[[]]

        def get(self) -> Any: ...

    class ReplList(SyncObjConsumer):
        reset: Method[...]
        set: Method[...]
        append: Method[...]
        extend: Method[...]
        insert: Method[...]
        remove: Method[...]
        pop: Method[...]
        sort: Method[...]

        def index(self, element: Any) -> int: ...
        def count(self, element: Any) -> int: ...
        def get(self, position: int) -> Any: ...
        def rawData(self) -> list[Any]: ...
        def __getitem__(self, position: int | slice) -> Any: ...
        def __setitem__(self, position: int, element: Any) -> None: ...
        def __len__(self) -> int: ...

    class ReplDict(SyncObjConsumer):
        reset: Method[...]
        set: Method[...]
        setdefault: Method[...]
        update: Method[...]
        pop: Method[...]
        clear: Method[[]]

        def get(self, key: Any, default: Any = None) -> Any: ...
        def keys(self) -> KeysView[Any]: ...
        def values(self) -> ValuesView[Any]: ...
        def items(self) -> ItemsView[Any, Any]: ...
        def rawData(self) -> dict[Any, Any]: ...
        def __getitem__(self, key: Any) -> Any: ...
        def __setitem__(self, key: Any, value: Any) -> None: ...
        def __contains__(self, key: object) -> bool: ...
        def __len__(self) -> int: ...

    class ReplSet(SyncObjConsumer):
        reset: Method[...]
        add: Method[...]
        remove: Method[...]
        discard: Method[...]
        pop: Method[[]]
        clear: Method[[]]
        update: Method[...]

        def rawData(self) -> set[Any]: ...
        def __contains__(self, item: object) -> bool: ...
        def __len__(self) -> int: ...

    class _Queue(SyncObjConsumer):
        put: Method[...]
        get: Method[...]

        def __init__(self, maxsize: int = 0) -> None: ...
        def qsize(self) -> int: ...
        def empty(self) -> bool: ...
        def full(self) -> bool: ...
        def __len__(self) -> int: ...

    class ReplQueue(_Queue): ...

    class ReplPriorityQueue(_Queue): ...

    class ReplLockManager:
        tryAcquire: Method[...]
        release: Method[...]

        def __init__(self, autoUnlockTime: float, selfID: str | None = None) -> None: ...
        def isAcquired(self, lockID: Any) -> bool: ...
        def destroy(self) -> None: ...

else:
    SyncObjConsumer = PYSYNCOBJ.SyncObjConsumer
    ReplCounter = PYSYNCOBJ.batteries.ReplCounter
    ReplDict = PYSYNCOBJ.batteries.ReplDict
    ReplList = PYSYNCOBJ.batteries.ReplList
    ReplLockManager = PYSYNCOBJ.batteries.ReplLockManager
    ReplPriorityQueue = PYSYNCOBJ.batteries.ReplPriorityQueue
    ReplQueue = PYSYNCOBJ.batteries.ReplQueue
    ReplSet = PYSYNCOBJ.batteries.ReplSet
