"""Handles the branches of a transaction that read a compacted or a future revision. No I/O.

In etcd such a read fails the whole transaction, but only if the compares choose its branch. That choice is
made by the state machine, which does not read the past. So the branch is emptied before the transaction runs,
and its error is raised if the result shows that it was chosen.

A transaction that fails must have written nothing. So if a write stands beside a nested transaction, the
branch that contains both is emptied. Unlike in etcd, it then fails whatever the nested compares choose.
"""

from __future__ import annotations

from raftkv.errors import Compacted, RaftkvError
from raftkv.etcd.conversions import check_readable
from raftkv.etcd.errors import Refused
from raftkv.etcd.messages_pb2 import RequestOp, TxnRequest
from raftkv.etcd.transaction_requests import operations_in
from raftkv.kv.machine import Machine
from raftkv.kv.operations.transaction import TransactionDone

# A path names a branch or a step. "/success/2/failure" is a branch of the third step of `success`.
Errors = dict[str, RaftkvError]  # by the path of each emptied branch


def empty(machine: Machine, message: TxnRequest, path: str = "") -> Errors:
    """Empties the unreadable branches of the transaction at `path`, and returns their errors."""
    errors: Errors = {}
    for name, branch in (("success", message.success), ("failure", message.failure)):
        writers = {at for at, step in enumerate(branch) if _may_write(step)}
        try:
            for at, step in enumerate(branch):
                if step.HasField("request_txn") and writers <= {at}:  # No other step writes.
                    errors.update(empty(machine, step.request_txn, f"{path}/{name}/{at}"))
                else:
                    for operation in _flattened(step):
                        check_readable(machine, operation.request_range.revision)
        except (Compacted, Refused) as error:
            errors[f"{path}/{name}"] = error.bare()
            del branch[:]
    return errors


def raise_if_taken(errors: Errors, result: TransactionDone, path: str = "") -> None:
    """Raises the error of the first emptied branch that the transaction at `path` has chosen."""
    path += "/success" if result.succeeded else "/failure"
    if path in errors:
        raise errors[path]
    for at, response in enumerate(result.responses):
        if isinstance(response, TransactionDone):
            raise_if_taken(errors, response, f"{path}/{at}")


def _may_write(step: RequestOp) -> bool:
    return not all(operation.HasField("request_range") for operation in _flattened(step))


def _flattened(step: RequestOp) -> list[RequestOp]:
    return operations_in(step.request_txn) if step.HasField("request_txn") else [step]
