"""A transaction selects the same keys as a list with the same parameters."""

import json
from itertools import product
from urllib.parse import urlencode

from raftkv.config.limits import Limits
from raftkv.net.tls.credentials import Security
from tests.contract.conftest import start_node
from tests.contract.tokens import install_token, make_token


async def test_bounds_narrow_a_prefix_and_need_no_permission_beyond_it():
    node = await start_node(Limits(), security=Security(auth="tokens"))
    admin = install_token(make_token(("admin", b"")), node).headers
    team = install_token(make_token(("read", b"p/")), node).headers
    for key in ("b", "p/", "p/1", "p/2", "p/3", "q"):
        await node.http("PUT", f"/v1/kv/{key}", key.encode(), admin)
    for start, end in product(("", "a", "p/", "p/2", "p/3", "z"), repeat=2):
        keys = {name: text for name, text in {"prefix": "p/", "start": start, "end": end}.items() if text}
        listed = (await node.http("GET", f"/v1/kv?{urlencode(keys)}", headers=team)).json["items"]
        compare = {**keys, "target": "value", "op": "!=", "value": "p/1"}
        body = {"compare": [compare], "success": [{"get": keys}], "failure": [{"get": keys}]}
        done = (await node.http("POST", "/v1/txn", json.dumps(body).encode(), team)).json
        assert done["responses"][0]["items"] == listed, keys
        assert done["succeeded"] == all(item["value"] != "p/1" for item in listed), keys
    await node.close()
