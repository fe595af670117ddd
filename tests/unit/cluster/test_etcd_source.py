"""The migration's handling of an unreliable etcd. `tests/etcd/test_moving.py` copies from a real one."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from typing import Any, ClassVar, cast
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from cluster.migration.copy import Copy, SyncResult
from cluster.migration.etcd import Etcd, EtcdFailed
from raftkv.client import Client, Item


@pytest.mark.parametrize(("cluster", "revision"), [("1", 6), ("2", 8)])
async def test_etcd_data_loss_does_not_erase_the_copy(cluster: str, revision: int) -> None:
    """Otherwise every key would be deleted in raftkv too."""
    headers = iter([("1", 7), ("1", 7), (cluster, revision)])
    async with TestServer(_fake_etcd(headers)) as server:
        etcd = Etcd([str(server.make_url("")).rstrip("/")], tls=None, user=None, timeout_s=5)
        try:
            assert [await etcd.revision(b"", None) for _ in range(2)] == [7, 7]
            with pytest.raises(EtcdFailed, match="is a different etcd than before, or has lost data"):
                await etcd.revision(b"", None)
        finally:
            await etcd.close()


async def test_copy_restarts_if_etcd_compacts_during_the_read() -> None:
    """The copy used to stop and miss later changes."""
    header = {"cluster_id": "1", "revision": "9"}
    compacted = {"error": "etcdserver: mvcc: required revision has been compacted", "code": 11}
    page = {"header": header, "kvs": [{"key": "YQ==", "value": "MQ=="}]}
    responses = iter([(200, {"header": header}), (400, compacted), (200, {"header": header}), (200, page)])

    async def respond(_: web.Request) -> web.Response:
        status, document = next(responses)
        return web.json_response(document, status=status)

    class FakeClient:
        written: ClassVar[list[dict[str, Any]]] = []
        _requests = Mock(read=AsyncMock(return_value=Mock(json=dict)))  # The cluster has no quotas.

        async def list(self, **_: object) -> AsyncIterator[Item]:
            for item in ():
                yield item

        async def batch(self, operations: list[dict[str, Any]], _: object) -> None:
            self.written.extend(operations)

    app, messages = web.Application(), list[str]()
    app.router.add_post("/v3/kv/range", respond)
    async with TestServer(app) as server:
        etcd = Etcd([str(server.make_url("")).rstrip("/")], tls=None, user=None, timeout_s=5)
        try:
            copied = await Copy(etcd, cast(Client, FakeClient()), b"", None, messages.append).sync()
        finally:
            await etcd.close()
    assert copied == SyncResult(9, 1, 1)
    assert FakeClient.written == [{"op": "put", "key": "a", "value": b"1"}]
    assert len(messages) == 1


async def test_timeout_is_named_in_the_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """A TimeoutError has no message, which used to leave the reason empty."""
    monkeypatch.setattr(Etcd, "_call_once", AsyncMock(side_effect=TimeoutError))
    etcd = Etcd(["http://127.0.0.1:1"], tls=None, user=None, timeout_s=0)
    try:
        with pytest.raises(EtcdFailed, match=r":1: TimeoutError$"):
            await etcd.revision(b"", None)
    finally:
        await etcd.close()


def _fake_etcd(headers: Iterator[tuple[str, int]]) -> web.Application:
    async def respond(_: web.Request) -> web.Response:
        cluster, revision = next(headers)
        return web.json_response({"header": {"cluster_id": cluster, "revision": str(revision)}})

    app = web.Application()
    app.router.add_post("/v3/kv/range", respond)
    return app
