"""`Client`: its calls come from the classes that it inherits, one for each job."""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterable, Mapping
from pathlib import Path
from random import Random
from types import TracebackType
from typing import Final, Self

from raftkv.client.administration import Administration
from raftkv.client.bulk import Bulk
from raftkv.client.cache import Cache
from raftkv.client.connections import Connections
from raftkv.client.deprecated import DeprecatedCalls
from raftkv.client.environment import (
    TokenFile,
    checked_token,
    endpoints_of,
    parse_endpoints,
    tls_of,
    token_of,
)
from raftkv.client.mirror import Mirrors
from raftkv.client.nodes import Nodes
from raftkv.client.queues import Queues
from raftkv.client.requests import Requests
from raftkv.clock import now_s

DEFAULT_TIMEOUT_SECONDS: Final = 15.0


class Client(Queues, Mirrors, Bulk, Administration, DeprecatedCalls):
    """A client for asyncio. Use it on one event loop. `SyncClient` has the same calls for other code.

        async with Client("http://127.0.0.1:8400,http://127.0.0.1:8410") as client:
            await client.put("hello", "world")
            found = await client.get("hello")
            print(found.value)  # b'world'

    A call ends within its own `timeout_s`, or else the client's: 100 seconds at most. Errors are subclasses
    of ClientError. Their `outcome` says whether a write may have happened.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        timeout_s: float = DEFAULT_TIMEOUT_SECONDS,
        idempotent: bool = True,
        headers: Mapping[str, str] | None = None,
        cache_bytes_max: int = 0,
        random: Random | None = None,
        tls: ssl.SSLContext | None = None,
        token: str | Path | None = None,
        patient: bool = True,
    ) -> None:
        """`endpoints` are URLs of nodes, as a list or with commas between them. `token` is the token's text,
        if the cluster asks for one, or a file with it, which may be replaced at any time. `tls` is for
        https:// endpoints: make it with `tls_context`. By default the client trusts the system's CAs and
        shows no certificate. Requests go only to `endpoints`: the client follows no redirect, and a node
        forwards writes if the leader isn't among them.

        Without `endpoints` all three come from the environment, as for the `raftkv` command:
        RAFTKV_ENDPOINTS, RAFTKV_TOKEN and so on. By default they are the nodes of `raftkv up`. Raises
        ValueError or ConfigError if one is wrong.

        Each write has an idempotency key, so the client can repeat it and it happens once. `idempotent=False`
        sends no key: a write whose answer was lost then raises OutcomeUnknown. `patient=False` doesn't repeat
        a read that failed, which shows how a node is at this moment.

        `cache_bytes_max` keeps values that `get` has read. A read then only asks a node whether the value has
        changed. With `max_staleness_ms` it may not ask at all. The client always sees its own writes.
        """
        if endpoints is None:
            tls = tls or tls_of(os.environ)
            token = token or token_of(os.environ)
            endpoints = endpoints_of(os.environ, "http" if tls is None else "https")
        text = TokenFile(token) if isinstance(token, Path) else token and checked_token(token)
        self._requests = Requests(
            Nodes(parse_endpoints(endpoints)),
            Connections({"Raftkv-Route": "forward", **(headers or {})}, tls, text),
            timeout_s=timeout_s,
            idempotent=idempotent,
            patient=patient,
            random=random,
            cache=Cache(cache_bytes_max, now_s) if cache_bytes_max > 0 else None,
        )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes all connections."""
        await self._requests.connections.close()

    @property
    def client_id(self) -> str:
        """The first part of the idempotency keys of its writes."""
        return self._requests.client_id

    @property
    def endpoints(self) -> tuple[str, ...]:
        return self._requests.nodes.endpoints

    @property
    def leader(self) -> str | None:
        """The leader's URL as last heard."""
        return self._requests.nodes.leader

    @property
    def node(self) -> str:
        """The URL of the node that answered the last read, and would be asked next."""
        return self._requests.nodes.current
