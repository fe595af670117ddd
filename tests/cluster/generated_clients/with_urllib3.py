"""Uses the Python client of openapi-generator."""

import os

import openapi_client as client

api = client.DefaultApi(client.ApiClient(client.Configuration(host=os.environ["URL"])))


def report(call, *arguments, **options):
    try:
        call(*arguments, **options)
    except client.ApiException as error:
        print("error", error.data.status, error.data.code)


for key, value in (("app/a b/text", '"ä"'.encode()), ("app/binary", b"\0\xff\n")):
    revision = api.put_key(key, value).revision
    print("get", key, api.get_key(key).hex())
print("list", ",".join(item.key for item in api.list_keys(prefix="app/").actual_instance.items))

swapped = api.put_key(key, b"new", if_revision=revision)
print("swap", api.get_key(key).hex())
report(api.put_key, key, b"late", if_revision=revision)

transaction = client.TransactionBody(
    compare=[
        client.CompareBody(key=key, target="mod_revision", value=client.CompareBodyValue(swapped.revision))
    ],
    success=[
        client.OperationBody.from_dict({"put": {"key": key, "value": "done"}}),
        client.OperationBody(get=client.GetBody(key="missing")),
    ],
)
print("transaction", len(api.transact(transaction).responses), api.get_key(key).hex())

lock = api.take_lock("jobs/nightly", client.LockBody(ttl=client.LockBodyTtl("10m")))
report(api.take_lock, "jobs/nightly", client.LockBody())
if api.release_lock("jobs/nightly", token=lock.token).released:
    print("released")
api.change_key("visits", op="incr")
api.change_key("visits", op="touch", ttl="1h")
api.change_key_by_query(b"2", key="visits", op="append")
print("changed", api.get_key("visits").hex())
report(api.get_key, "missing")
