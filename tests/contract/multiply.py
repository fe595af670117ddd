"""`multiply`, a sample operation that `test_new_operation.py` adds to a copy of raftkv."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, Self

from raftkv.kv import record
from raftkv.kv.operations.increment import NotANumber
from raftkv.kv.operations.operation import Arguments, Condition, Idempotency, KeyWrite, Settings, references
from raftkv.kv.operations.parameter import Parameter
from raftkv.kv.record import Key, Record
from raftkv.kv.table import StoredBlock
from raftkv.model import Reference, Result

if TYPE_CHECKING:
    from raftkv.kv.machine import Machine


class Multiplied(Result, frozen=True, gc=False, tag="m"):
    revision: int
    product: int


class Multiply(KeyWrite, frozen=True, tag="m"):
    name: ClassVar[str] = "multiply"
    summary: ClassVar[str] = "multiplies the number by `factor`"
    parameters: ClassVar[tuple[Parameter, ...]] = (
        Parameter("factor", "integer", "The multiplier.", default="2"),
    )
    result_type: ClassVar[type[Result]] = Multiplied
    reveals_value: ClassVar[bool] = True

    key: Key
    factor: int
    condition: Condition | None = None
    idempotency: Idempotency | None = None

    @classmethod
    def of(cls, key: Key, condition: Condition | None, given: Arguments, settings: Settings) -> Self:
        return cls(key, given["factor"], condition)

    def write(
        self, machine: Machine, block: StoredBlock, old: Record | None, revision: int
    ) -> Multiplied | NotANumber:
        if old is None or not machine.value(old).isdigit():
            return NotANumber("only numbers can be multiplied")
        product = int(machine.value(old)) * self.factor
        machine.write(block, self.key, old, revision, record.replaced(old, revision, b"%d" % product))
        return Multiplied(revision, product)

    def needs(self, machine: Machine) -> list[Reference]:
        return references([machine.lookup(self.key)])

    def size_after(self, before: int | None) -> int | None:
        return None if before is None else before + len(str(self.factor))
