"""The permission that each route needs, and a caller for each kind of grant."""

from __future__ import annotations

import json
from typing import Any

from tests.contract.conftest import Node
from tests.contract.plain import Reply
from tests.contract.tokens import Grants, SampleToken

Need = tuple[str, bytes]  # role and key or prefix; or "token", "tokens", "operator", "cluster"

ANY: tuple[Need, ...] = (("token", b""),)
CLUSTER: tuple[Need, ...] = (("cluster", b""),)
OPERATE: tuple[Need, ...] = (("operator", b""),)

OPEN: tuple[Need, ...] = ()
SOME_WRITE: tuple[Need, ...] = (("some write", b""),)


def reads(*keys: bytes) -> tuple[Need, ...]:
    return tuple(("read", key) for key in keys)


def writes(*keys: bytes) -> tuple[Need, ...]:
    return tuple(("write", key) for key in keys)


CALLERS: dict[str, Grants] = {
    "reads app": (("read", b"app/"),),
    "reads all": (("read", b""),),
    "writes app": (("write", b"app/"),),
    "writes all": (("write", b""),),
    "reads and writes": (("read", b"app/"), ("write", b"app/k"), ("read", b"other/k")),
    "admin of app": (("admin", b"app/"),),
    "admin of two": (("admin", b"app/"), ("admin", b"other/")),
    "admin": (("admin", b""),),
    "operator": (("operator", b""),),
    "nothing": (),
}


def permits(grants: Grants, need: Need) -> bool:
    role, key = need
    if role == "nobody":
        return False
    if role == "token":
        return True
    if role == "cluster":
        return ("admin", b"") in grants
    if role == "operator":
        return ("admin", b"") in grants or ("operator", b"") in grants
    if role == "some write":
        return any(granted in ("write", "admin") for granted, _ in grants)
    if role == "tokens":
        return any(granted == "admin" for granted, _ in grants)
    return any(granted in (role, "admin") and key[: len(prefix)] == prefix for granted, prefix in grants)


async def create(node: Node, creator: SampleToken, grants: list[dict[str, str]], **fields: Any) -> Reply:
    body = json.dumps({"name": "made", "grants": grants, **fields}).encode()
    return await node.http("POST", "/v1/tokens", body, creator.headers)
