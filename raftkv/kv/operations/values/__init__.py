"""The commands that keep values in the backup store (`--values-in-store`).

An object there holds either one large value, or a pack of cold ones. `kv/objects.py` describes the life of an
object.

No command reads or writes the backup store: whoever proposes one has done the I/O before.

    settings.py   switch the feature on and off, and share each member's settings
    uploads.py    reserve an object, and put a large value
    moves.py      move values into packs and back, and supply offloaded values to a command
    garbage.py    retire unused objects, and permit their deletion
"""

from raftkv.kv.operations.values.base import ObjectsChanged, ReservationLost
from raftkv.kv.operations.values.garbage import CondemnObjects, ForgetObjects, HoldObjects, RetireObjects
from raftkv.kv.operations.values.moves import Move, MoveValues, RecallValues, TrimHistory, WithValues
from raftkv.kv.operations.values.settings import (
    NominateStore,
    ReportMirror,
    ReportRetention,
    SetThresholds,
    SetValueMode,
)
from raftkv.kv.operations.values.uploads import (
    NONCE_BITS,
    AbandonObject,
    AbandonUpload,
    ExtendReservation,
    ObjectReserved,
    PutReference,
    ReserveObject,
    ReserveUniqueObject,
    ValuesNotInStore,
)

__all__ = [
    "NONCE_BITS",
    "AbandonObject",
    "AbandonUpload",
    "CondemnObjects",
    "ExtendReservation",
    "ForgetObjects",
    "HoldObjects",
    "Move",
    "MoveValues",
    "NominateStore",
    "ObjectReserved",
    "ObjectsChanged",
    "PutReference",
    "RecallValues",
    "ReportMirror",
    "ReportRetention",
    "ReservationLost",
    "ReserveObject",
    "ReserveUniqueObject",
    "RetireObjects",
    "SetThresholds",
    "SetValueMode",
    "TrimHistory",
    "ValueCommands",
    "ValuesNotInStore",
    "WithValues",
]

ValueCommands = (
    SetValueMode
    | ReserveObject
    | ReserveUniqueObject
    | NominateStore
    | ReportMirror
    | ReportRetention
    | ExtendReservation
    | AbandonObject
    | AbandonUpload
    | PutReference
    | SetThresholds
    | MoveValues
    | RecallValues
    | TrimHistory
    | WithValues
    | HoldObjects
    | RetireObjects
    | CondemnObjects
    | ForgetObjects
)
