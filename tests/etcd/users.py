"""Creates etcd users, and calls the API as one."""

import aiohttp
import pytest

from raftkv.access import secret
from raftkv.api.etcd import errors
from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.errors import Code
from raftkv.api.etcd.methods import PUT, WATCH
from raftkv.kv.tokens import User
from tests.etcd.peers import Caller

DENIED = (Code.PERMISSION_DENIED, "etcdserver: permission denied")
ANONYMOUS = (Code.INVALID_ARGUMENT, errors.NO_USER)


@pytest.fixture(autouse=True)
def fast_passwords(monkeypatch):
    monkeypatch.setattr(secret, "COST", secret.RANDOM_SECRET_COST)
    monkeypatch.setattr(secret, "BCRYPT_COST", 4)


class Client(Caller):
    """Speaks both APIs with one token."""

    def __init__(self, port):
        super().__init__(port)
        self.http = aiohttp.ClientSession(f"http://127.0.0.1:{port}")
        self.headers = {}

    def use(self, token):
        super().use(token)
        self.headers = {} if token is None else {"Authorization": f"Bearer {token}"}

    async def do(self, method, **fields):
        response = await self.auth(method, **fields)
        assert not isinstance(response, tuple), (method, response)
        return response

    async def sign_in(self, name, password=None):
        token = (await self.do("Authenticate", name=name, password=password or f"{name}-password")).token
        self.use(token)
        return token

    async def add_users(self):
        """Adds root, and alice, who may read and write the keys from b to d."""
        for name, role in (("root", "root"), ("alice", "admin")):
            await self.do("UserAdd", name=name, password=f"{name}-password")
            await self.do("RoleAdd", name=role)
            await self.do("UserGrantRole", user=name, role=role)
        await self.grant(b"b", b"d")

    async def grant(self, key, range_end=b""):
        permission = pb.Permission(permType=pb.Permission.READWRITE, key=key, range_end=range_end)
        await self.do("RoleGrantPermission", name="admin", perm=permission)

    async def put(self, key):
        response = await self.call(PUT, pb.PutRequest(key=key), pb.PutResponse)
        return response if isinstance(response, tuple) else None

    async def status(self, method, path, **options):
        async with self.http.request(method, path, headers=self.headers, **options) as response:
            return response.status

    async def json(self, path):
        async with self.http.get(path, headers=self.headers) as response:
            return await response.json()

    async def watch(self, key):
        stream = self.stream(WATCH, pb.WatchRequest, pb.WatchResponse)
        await add_watch(stream, key)
        return stream

    async def close(self):
        await super().close()
        await self.http.close()


async def add_watch(stream, key):
    await stream.write(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=key)))
    assert not (await stream.read()).canceled


def new_user(name, token_id, password):
    return secret.with_password(User(token_id, name, (), b"", b"", (0, 0, 0), 0), password)
