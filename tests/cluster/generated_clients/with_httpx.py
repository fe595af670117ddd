"""Uses the client of openapi-python-client."""

import os
from io import BytesIO

from client import Client, models
from client.api.default import (
    change_key,
    change_key_by_query,
    get_key,
    list_keys,
    put_key,
    release_lock,
    take_lock,
    transact,
)
from client.types import File

client = Client(os.environ["URL"])


def put(key, value, **options):
    return put_key.sync(key, client=client, body=File(BytesIO(value)), **options)


def get(key):
    return get_key.sync(key, client=client).payload.read().hex()


def report(problem):
    print("error", problem.status, problem.code)


for key, value in (("app/a b/text", '"ä"'.encode()), ("app/binary", b"\0\xff\n")):
    revision = put(key, value).revision
    print("get", key, get(key))
print("list", ",".join(item.key for item in list_keys.sync(client=client, prefix="app/").items))

swapped = put(key, b"new", if_revision=revision)
print("swap", get(key))
report(put(key, b"late", if_revision=revision))

transaction = models.TransactionBody(
    compare=[
        models.CompareBody(key=key, target=models.CompareBodyTarget.MOD_REVISION, value=swapped.revision)
    ],
    success=[
        models.OperationBody(put=models.PutBody(key=key, value="done")),
        models.OperationBody(get=models.GetBody(key="missing")),
    ],
)
print("transaction", len(transact.sync(client=client, body=transaction).responses), get(key))

lock = take_lock.sync("jobs/nightly", client=client, body=models.LockBody(ttl="10m"))
report(take_lock.sync("jobs/nightly", client=client, body=models.LockBody()))
if release_lock.sync("jobs/nightly", client=client, token=lock.token).released:
    print("released")
change_key.sync("visits", client=client, op=models.ChangeKeyOp.INCR)
change_key.sync("visits", client=client, op=models.ChangeKeyOp.TOUCH, ttl="1h")
append = models.ChangeKeyByQueryOp.APPEND
change_key_by_query.sync(client=client, key="visits", op=append, body=File(BytesIO(b"2")))
print("changed", get("visits"))
report(get_key.sync("missing", client=client))
