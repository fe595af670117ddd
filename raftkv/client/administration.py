"""Cluster administration: nodes, members, tokens and snapshots.

Most methods return the API's JSON as it is, so they pass on fields that a newer node adds. Changes of the
members and new tokens are sent without an idempotency key (`_write_once`), so they are retried only if they
were certainly not applied.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final
from urllib.parse import quote

from yarl import URL

from raftkv.client.durations import Duration, seconds, whole_seconds
from raftkv.client.encoding import Json
from raftkv.client.responses import NotFound, Response, Unavailable, integer_of, transient
from raftkv.client.transport.requests import Mixin, Request, json_request

OPERATION_POLL_SECONDS: Final = 0.1
# Random choices miss one of five nodes this often once in 5 billion times.
BALANCED_ATTEMPTS_MAX: Final = 100
OPERATION_ATTEMPTS_MAX: Final = 4  # A rolling restart can move the leadership several times.
_LEADERSHIP_LOST: Final = ("store_fenced", "not_ready", "draining")  # Codes of a failed operation.
# Nodes of 0.11.0 need this header. Without it, they convert a download to a format that has no quotas.
_NEWEST_SNAPSHOT_FORMAT: Final = {"Raftkv-Snapshot-Format": "8"}
_VALUES: Final = "/v1/cluster/values"
_MEMBERS: Final = "/v1/cluster/members"


class Administration(Mixin):
    """The methods of `Client` for operators."""

    async def status(self, endpoint: str | None = None, *, timeout_s: Duration | None = None) -> Json:
        """Returns the status of one node, in the format of `GET /v1/status`.

        >>> (await client.status())["role"]
        'leader'

        In all methods that accept it, `endpoint` is the URL of the node to query. By default, any node may
        respond.
        """
        return await self._get_document("/v1/status", endpoint, timeout_s=timeout_s)

    async def cluster(self, endpoint: str | None = None, *, timeout_s: Duration | None = None) -> Json:
        """Returns the members and the quorum, in the format of `GET /v1/cluster`.

        >>> [member["name"] for member in (await client.cluster())["members"]]
        ['n1', 'n2', 'n3']
        """
        return await self._get_document("/v1/cluster", endpoint, timeout_s=timeout_s)

    async def limits(self, endpoint: str | None = None, *, timeout_s: Duration | None = None) -> Json:
        """Returns each limit and the flag that sets it, in the format of `GET /v1/limits`.

        >>> {limit["name"]: limit["value"] for limit in (await client.limits())["limits"]}["value_bytes_max"]
        1048576
        """
        return await self._get_document("/v1/limits", endpoint, timeout_s=timeout_s)

    async def metrics(self, endpoint: str | None = None, *, timeout_s: Duration | None = None) -> str:
        """Returns the metrics of a node in the Prometheus text format.

        >>> print(await client.metrics("http://127.0.0.1:8400"))
        """
        return (await self._requests.read("/metrics", only=endpoint, timeout_s=timeout_s)).body.decode()

    async def check_ready(self, endpoint: str, *, timeout_s: Duration) -> None:
        """Raises ClientError unless the node can serve a linearizable read within `timeout_s`.

        >>> await client.check_ready("http://127.0.0.1:8400", timeout_s=5)
        """
        query = {"timeout": f"{max(1, int(seconds(timeout_s) * 1000))}ms"}
        await self._requests.read("/readyz", query, only=endpoint, timeout_s=timeout_s)

    async def _get_document(
        self, path: str, endpoint: str | None = None, *, timeout_s: Duration | None
    ) -> Json:
        return (await self._requests.read(path, only=endpoint, timeout_s=timeout_s)).json()

    async def values_in_store(self, *, timeout_s: Duration | None = None) -> Json:
        """Returns the status of tiered storage, in the format of `GET /v1/cluster/values`.

        >>> (await client.values_in_store())["mode"]
        'on'
        """
        return await self._get_document(_VALUES, timeout_s=timeout_s)

    async def set_values_in_store(self, in_store: bool, *, timeout_s: Duration | None = None) -> Json:
        """Enables or disables tiered storage. After it is disabled, the mode is "draining" until all
        offloaded values have been loaded back into memory. Raises ClientError if they would not fit.

        >>> (await client.set_values_in_store(False))["mode"]
        'draining'
        """
        request = json_request("PUT", _VALUES, {"in_store": in_store})
        return (await self._requests.send_to_leader(request, timeout_s)).json()

    async def add_member(
        self,
        name: str,
        *,
        peer: str,
        client_url: str,
        auto_promote: bool = False,
        dry_run: bool = False,
        timeout_s: Duration | None = None,
    ) -> Json:
        """Adds a member as a learner. Start the new node with `--join`. If `auto_promote` is true, the
        learner is promoted to a voter once it has caught up.

        >>> await client.add_member("n4", peer="10.0.0.4:8401", client_url="http://10.0.0.4:8400")

        All membership changes return the quorum size before and after the change. Pass `dry_run=True` to
        preview the result without applying the change. If a call raises OutcomeUnknown, use `cluster()` to
        check whether the change was applied.
        """
        member = {"name": name, "peer": peer, "client_url": client_url, "auto_promote": auto_promote}
        return await self._write_once(
            json_request("POST", _MEMBERS, member, _dry_run_query(dry_run)), timeout_s
        )

    async def remove_member(
        self, name: str, *, dry_run: bool = False, timeout_s: Duration | None = None
    ) -> Json:
        """Removes a member. If the member is the leader, leadership is transferred first. Raises NotFound if
        the member does not exist.

        >>> await client.remove_member("n4")
        """
        path = f"{_MEMBERS}/{quote(name, safe='')}"
        return await self._write_once(Request("DELETE", path, _dry_run_query(dry_run)), timeout_s)

    async def promote_member(
        self, name: str, *, dry_run: bool = False, timeout_s: Duration | None = None
    ) -> Json:
        """Promotes a learner to a voter, waiting up to `timeout_s` for it to catch up. Raises NotFound if the
        member does not exist.

        >>> await client.promote_member("n4", timeout_s=60)
        """
        path = f"{_MEMBERS}/{quote(name, safe='')}/promote"
        return await self._write_once(Request("POST", path, _dry_run_query(dry_run)), timeout_s)

    async def demote_member(
        self, name: str, *, dry_run: bool = False, timeout_s: Duration | None = None
    ) -> Json:
        """Demotes a voter to a learner. The member keeps its data and continues to serve requests. If it is
        the leader, leadership is transferred first. Raises NotFound if the member does not exist.

        >>> await client.demote_member("n4")
        """
        path = f"{_MEMBERS}/{quote(name, safe='')}/demote"
        return await self._write_once(Request("POST", path, _dry_run_query(dry_run)), timeout_s)

    async def replace_member(
        self, name: str, *, by: str, dry_run: bool = False, timeout_s: Duration | None = None
    ) -> Json:
        """Removes a voter and then promotes the learner specified in `by`. The replacement starts only if
        both steps are safe. Once the voter is removed, the cluster completes the promotion automatically.
        Raises NotFound if either member does not exist.

        >>> await client.replace_member("n2", by="n4")
        """
        path = f"{_MEMBERS}/{quote(name, safe='')}/replace"
        request = json_request("POST", path, {"by": by}, _dry_run_query(dry_run))
        return await self._write_once(request, timeout_s)

    async def _write_once(self, request: Request, timeout_s: Duration | None) -> Json:
        return (await self._requests.write_once(request, self._requests.deadline(timeout_s))).json()

    async def transfer_leadership(
        self, to: str | None = None, *, among: Sequence[str] | None = None, timeout_s: Duration | None = None
    ) -> Json:
        """Transfers leadership to the member specified in `to` and returns the new leader. If `to` is
        omitted, the cluster selects the most suitable voter. Use `among` to restrict the candidates.
        Raises NotFound if the member does not exist, or ClientError if the transfer fails.

        >>> await client.transfer_leadership("n2")
        """
        body = {name: value for name, value in (("to", to), ("among", among)) if value is not None}
        request = json_request("POST", "/v1/cluster/leader", body)
        return (await self._requests.send_to_leader(request, timeout_s)).json()

    async def create_token(
        self,
        name: str,
        grants: Iterable[tuple[str, str] | str],
        *,
        rate: int = 0,
        expires_in_s: int | timedelta = 0,
        identity: tuple[str, str] | None = None,
        timeout_s: Duration | None = None,
    ) -> Json:
        """Creates a token. Save the `token` field of the result, because it cannot be retrieved later.

        >>> created = await client.create_token("ci", [("write", "builds/")], rate=100, expires_in_s=86_400)
        >>> created["id"], created["token"]

        Each entry in `grants` is either a pair of a role (read, write or admin) and a prefix, or the name of
        another role. `rate` limits the operations per second on each node; 0 means unlimited. If the call
        raises OutcomeUnknown, check `tokens()` before retrying.

        A new token cannot outlive the token that created it. If the requested lifetime is shortened for this
        reason, the result includes a "warning" field.

        To grant access to an external identity, such as a Kubernetes service account, pass its issuer and
        subject as `identity`. The grants apply to any client that authenticates as that identity, and the
        result has no "token" field:

        >>> api = ("https://kubernetes.default.svc.cluster.local", "system:serviceaccount:shop:api")
        >>> await client.create_token("api", [("read", "shop/")], identity=api)

        Use the issuer "certificate" to match clients by the name in their TLS certificate.
        """
        document: dict[str, Any] = {
            "name": name,
            "grants": [_grant(each) for each in grants],
            "rate": rate,
            "expires_in_seconds": whole_seconds(expires_in_s),
        }
        if identity is not None:
            issuer, subject = identity
            document["identity"] = {"issuer": issuer, "subject": subject}
        return await self._write_once(json_request("POST", "/v1/tokens", document), timeout_s)

    async def tokens(self, *, timeout_s: Duration | None = None) -> Sequence[Json]:
        """Returns the tokens that this client may administer, without their secrets.

        >>> [token["name"] for token in await client.tokens()]
        """
        return tuple((await self._get_document("/v1/tokens", timeout_s=timeout_s)).get("tokens", ()))

    async def token_table(self, *, timeout_s: Duration | None = None) -> bytes:
        """Returns all tokens, users and roles with their hashes, in the internal format that a copy of a
        backup keeps. Requires an administrator of all keys.

        >>> table = await client.token_table()
        """
        response = await self._requests.read("/v1/tokens", {"table": "true"}, timeout_s=timeout_s)
        return base64.b64decode(response.json().get("table", ""))

    async def own_token(self, *, timeout_s: Duration | None = None) -> Json:
        """Returns the token used by this client, without its secret. `grants` includes the permissions
        granted through roles.

        >>> (await client.own_token())["grants"]
        """
        return await self._get_document("/v1/tokens/self", timeout_s=timeout_s)

    async def revoke_token(self, name: str, *, timeout_s: Duration | None = None) -> int:
        """Revokes a token by ID or unique name, along with all tokens that depend on it through `ends_with`.
        Returns the revision at which they became invalid. Raises NotFound if the token does not exist.

        >>> await client.revoke_token("5f0d4c7a91b2e836")
        """
        request = Request("DELETE", f"/v1/tokens/{quote(name, safe='')}")
        return integer_of((await self._requests.write(request, timeout_s=timeout_s)).json(), "revision")

    async def hand_over_tokens(
        self, creator: str, to: str, *, dry_run: bool = False, timeout_s: Duration | None = None
    ) -> Json:
        """Transfers the dependent tokens of `creator` to the administrator `to`. Both arguments accept an ID
        or a unique name. The result lists the transferred `tokens` and their `count`. Use `dry_run` to
        preview the transfer.

        >>> await client.hand_over_tokens("alice", "bob")

        Raises NotFound if either token does not exist, or BadRequest if the transfer would change the
        permissions of a token or shorten its lifetime.
        """
        document = {"to": to, "dry_run": True} if dry_run else {"to": to}
        request = json_request("POST", f"/v1/tokens/{quote(creator, safe='')}/handover", document)
        return (await self._requests.write(request, timeout_s=timeout_s)).json()

    async def roles(self, *, timeout_s: Duration | None = None) -> Sequence[Json]:
        """Returns the roles that administrators have defined.

        >>> [role["name"] for role in await client.roles()]
        """
        return tuple((await self._get_document("/v1/roles", timeout_s=timeout_s)).get("roles", ()))

    async def set_role(
        self, name: str, grants: Iterable[tuple[str, str] | str], *, timeout_s: Duration | None = None
    ) -> int:
        """Creates or updates a role and returns the revision. An update applies to all tokens that have the
        role. `grants` has the same format as in `create_token`.

        >>> await client.set_role("on-call", ["operator", ("read", "config/")])
        """
        request = json_request(
            "PUT", f"/v1/roles/{quote(name, safe='')}", {"grants": [_grant(each) for each in grants]}
        )
        return integer_of((await self._requests.write(request, timeout_s=timeout_s)).json(), "revision")

    async def delete_role(self, name: str, *, timeout_s: Duration | None = None) -> int:
        """Deletes a role and returns the revision. Tokens lose the permissions that the role granted. Raises
        NotFound if the role does not exist.

        >>> await client.delete_role("on-call")
        """
        request = Request("DELETE", f"/v1/roles/{quote(name, safe='')}")
        return integer_of((await self._requests.write(request, timeout_s=timeout_s)).json(), "revision")

    async def snapshots(
        self, endpoint: str | None = None, *, timeout_s: Duration | None = None
    ) -> Sequence[Json]:
        """Returns the snapshots in the backup store, in the format of `GET /v1/snapshots`.

        >>> [snapshot["id"] for snapshot in await client.snapshots()]
        """
        return tuple(
            (await self._get_document("/v1/snapshots", endpoint, timeout_s=timeout_s)).get("snapshots", ())
        )

    async def snapshot(
        self, name: str, endpoint: str | None = None, *, timeout_s: Duration | None = None
    ) -> Json:
        """Returns the details recorded in a snapshot manifest. Raises NotFound if the snapshot does not
        exist.

        >>> created = await client.create_snapshot()
        >>> (await client.snapshot(created["id"]))["keys"]
        """
        return await self._get_document(
            f"/v1/snapshots/{quote(str(name), safe='')}", endpoint, timeout_s=timeout_s
        )

    async def create_snapshot(
        self,
        endpoint: str | None = None,
        *,
        timeout_s: Duration | None = None,
        on_progress: Callable[[float], None] | None = None,
        local: bool = False,
    ) -> Json:
        """Creates a snapshot and waits until it has been written to disk and uploaded to the backup store, if
        one is configured. If the leader changes during the upload, the new leader takes another snapshot.

        If `on_progress` is set, it is called periodically with the fraction completed, and the timeout
        applies to each request rather than to the whole operation. The callback can raise an exception to
        stop waiting.

        With `local=True`, the snapshot is stored only on the node's disk. A local snapshot does not require a
        leader, so it may not include recent writes. To download it, use the same endpoint and pass
        `local=True`.

        >>> (await client.create_snapshot())["id"]
        """
        return await self._operation("/v1/snapshots", endpoint, timeout_s, on_progress, local=local)

    async def start_snapshot(self, endpoint: str | None = None, *, timeout_s: Duration | None = None) -> Json:
        """Starts a snapshot and returns the operation without waiting for it to finish.

        >>> (await client.start_snapshot())["state"]
        'running'
        """
        request = Request("POST", "/v1/snapshots")
        return (await self._requests.send(request, self._requests.deadline(timeout_s), only=endpoint)).json()

    async def verify_snapshot(
        self,
        name: str,
        endpoint: str | None = None,
        *,
        timeout_s: Duration | None = None,
        on_progress: Callable[[float], None] | None = None,
    ) -> Json:
        """Verifies all checksums of a snapshot on the server and returns the result. See `create_snapshot`
        for `on_progress`.

        >>> created = await client.create_snapshot()
        >>> (await client.verify_snapshot(created["id"]))["verified"]
        True
        """
        return await self._operation(
            f"/v1/snapshots/{quote(str(name), safe='')}/verify", endpoint, timeout_s, on_progress
        )

    async def delete_snapshot(
        self, name: str, endpoint: str | None = None, *, timeout_s: Duration | None = None
    ) -> None:
        """Deletes a snapshot. Raises NotFound if the snapshot does not exist.

        >>> created = await client.create_snapshot()
        >>> await client.delete_snapshot(created["id"])
        """
        request = Request("DELETE", f"/v1/snapshots/{quote(str(name), safe='')}")
        await self._requests.send(request, self._requests.deadline(timeout_s), only=endpoint)

    async def snapshot_manifest(
        self,
        name: str,
        endpoint: str | None = None,
        *,
        timeout_s: Duration | None = None,
        local: bool = False,
    ) -> bytes:
        """Returns a snapshot manifest exactly as stored. Raises NotFound if the snapshot does not exist.

        >>> created = await client.create_snapshot()
        >>> manifest = await client.snapshot_manifest(created["id"])
        """
        path = f"/v1/snapshots/{quote(str(name), safe='')}/manifest"
        return await self._snapshot_file(path, endpoint, timeout_s, local=local)

    async def snapshot_chunk(
        self,
        name: str,
        number: int,
        endpoint: str | None = None,
        *,
        timeout_s: Duration | None = None,
        local: bool = False,
    ) -> bytes:
        """Returns one chunk of a snapshot exactly as stored. Its SHA-256 is recorded in the manifest. Raises
        NotFound if the chunk does not exist.

        >>> created = await client.create_snapshot()
        >>> first = await client.snapshot_chunk(created["id"], 0)
        """
        path = f"/v1/snapshots/{quote(str(name), safe='')}/chunks/{number}"
        return await self._snapshot_file(path, endpoint, timeout_s, local=local)

    async def _snapshot_file(
        self, path: str, endpoint: str | None, timeout_s: Duration | None, *, local: bool
    ) -> bytes:
        async def read(headers: Mapping[str, str]) -> Response:
            headers = {**_NEWEST_SNAPSHOT_FORMAT, **headers}
            return await self._requests.read(
                path, _local_query(local), headers=headers, only=endpoint, timeout_s=timeout_s
            )

        return (await (_from_its_node(read) if local else read({}))).body

    async def _operation(
        self,
        path: str,
        endpoint: str | None,
        timeout_s: Duration | None,
        on_progress: Callable[[float], None] | None = None,
        *,
        local: bool = False,
    ) -> Json:
        """Starts a long-running operation and polls for its result.

        An operation exists only on the node that runs it. One that needs the leader is requested again if
        that node steps down, restarts or stops responding. If the operation is still running, the repeated
        request joins it."""
        requests, deadline = self._requests, self._requests.deadline(timeout_s)
        start, clock = Request("POST", path, _local_query(local)), asyncio.get_running_loop().time
        for retries_left in reversed(range(OPERATION_ATTEMPTS_MAX)):
            response = await requests.send(start, deadline, only=endpoint)
            # The URL is absolute if only the leader may run the operation.
            location = URL(response.headers.get("location", ""))
            asked = endpoint or requests.nodes.current
            node = str(location.origin()) if location.absolute else asked
            may_retry = location.absolute and retries_left > 0
            document = response.json()
            while document.get("state") == "running":
                await asyncio.sleep(OPERATION_POLL_SECONDS)
                if on_progress is not None:
                    on_progress(float(document.get("progress", 0)))
                    deadline = requests.deadline(timeout_s)
                # A leader that has stopped must not use up the time that its successor needs.
                until = (clock() + deadline) / 2 if may_retry else deadline
                try:
                    document = await self._poll(location.path, node, until, may_be_proxy=node == asked)
                except (NotFound, Unavailable) as error:
                    if node != asked and isinstance(error, Unavailable):
                        node = asked  # A proxy there may be the only way to the leader.
                    elif may_retry:
                        break
                    else:
                        raise
            is_interrupted = document.get("state") == "running" or document.get("code") in _LEADERSHIP_LOST
            if not (is_interrupted and may_retry):
                break
        if document.get("state") == "failed":
            detail = str(document.get("detail", ""))
            raise Unavailable(transient("snapshot_failed", detail))
        result = document.get("result")
        return result if isinstance(result, dict) else document

    async def _poll(self, path: str, node: str, deadline: float, *, may_be_proxy: bool) -> Json:
        async def get(headers: Mapping[str, str]) -> Response:
            return await self._requests.send(Request("GET", path, headers=headers), deadline, only=node)

        return (await (_from_its_node(get) if may_be_proxy else get({}))).json()


async def _from_its_node(get: Callable[[Mapping[str, str]], Awaitable[Response]]) -> Response:
    """Repeats a request for something that only one node has, in case a load balancer chose another.

    `get` takes further headers. A TCP proxy chooses once for each connection, so every other attempt closes
    its own. The rest keep theirs, so that later requests find that node immediately."""
    for attempt in range(1, BALANCED_ATTEMPTS_MAX):
        with suppress(NotFound):
            return await get({} if attempt % 2 else {"Connection": "close"})
    return await get({})


def _grant(grant: tuple[str, str] | str) -> dict[str, str]:
    if isinstance(grant, str):
        return {"role": grant}
    # Unpacking would accept a dict too, and grant its two keys.
    return {"role": grant[0], "prefix": grant[1]}


def _local_query(local: bool) -> dict[str, str]:
    return {"local": "true"} if local else {}


def _dry_run_query(dry_run: bool) -> dict[str, str]:
    return {"dry_run": "true"} if dry_run else {}
