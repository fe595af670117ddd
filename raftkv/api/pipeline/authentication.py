"""Authenticates each request, and authorizes its route. `authorization.py` goes on to its operations.

    check_site        checks the Origin and Host headers                            403, 421
    check_cluster     rejects a client that has used a restore of this cluster      503
    identify          checks the token, before any other work on the request        401, 429
    admit             checks the route's `access`, before the body is read          403
    current_rights    checks the token again after a wait, in case it was revoked   401

`access/caller.py` defines the required permissions. A route without an `access` is denied. Data is authorized
where it is accessed: see `reader.py` for reads, `authorization.py` for commands, and
`api/rest/admin/access.py` for tokens.

    --auth tokens     every request needs a token
    --auth off        no request needs one, until etcd's `auth enable`
    neither           like `off` while the cluster has never had a token, and like `tokens` from then on

Without authentication, `check_site` still applies, and administrative actions are still audited.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, assert_never

from raftkv.access.audit import NOBODY, AccessedKeys, Audit
from raftkv.access.caller import ANYONE, Caller
from raftkv.access.certificates import Attestations, Certificate
from raftkv.access.guard import Guard, Unverified
from raftkv.api.pipeline.routes import POSTED, Route
from raftkv.api.wire.origins import AllowedSites
from raftkv.api.wire.request_head import Head
from raftkv.errors import Forbidden, NotReady, RaftkvError, RateLimited, Unauthenticated
from raftkv.kv.operations.operation import Rights
from raftkv.service.kv_service import KVService
from raftkv.system.clock import Deadline

DENIALS = (Unauthenticated, Forbidden, RateLimited)


class AccessControl:
    """Decides who a caller is, and what it may do. `auth` is the node's `--auth`."""

    def __init__(
        self,
        guard: Guard,
        service: KVService,
        sites: AllowedSites,
        audit: Audit | None = None,
        attestations: Attestations | None = None,
        *,
        auth: str | None,
    ) -> None:
        self._always_requires = auth == "tokens"
        self._follows_tokens = auth is None
        self.hasher = guard.hasher
        self._guard = guard
        self._consensus = service.consensus
        # A member uses these to vouch for a client's certificate to another member.
        self._attestations = attestations
        self.sites = sites
        self.audit = audit or Audit()

    @property
    def required(self) -> bool:
        """Whether clients need a token, whatever etcd's `auth enable` and `auth disable` say."""
        return self._always_requires or (self._follows_tokens and self._consensus.machine.tokens.has_tokens)

    @property
    def is_closed_by_tokens(self) -> bool:
        """Whether clients need a token only because the cluster has had one."""
        return self._follows_tokens and self._consensus.machine.tokens.closes_cluster

    @property
    def guard(self) -> Guard | None:
        """The token verifier, or None while authentication is off. This can change whenever the log is
        applied.

        The state is read on every call. Caching it until a notification would be faster, but a missed
        notification would leave the node without authentication.
        """
        if self._always_requires:
            return self._guard
        tokens = self._consensus.machine.tokens
        return self._guard if tokens.enabled or (tokens.has_tokens and self._follows_tokens) else None

    def check_first_token(self) -> None:
        """Raises Forbidden if a new token would lock out the clients that this node serves without one."""
        if self._follows_tokens and self.guard is None:
            raise Forbidden(
                "this cluster is open, and its first token would lock out every client that has none. To "
                "require tokens, restart the nodes with --auth tokens and a --bootstrap-token-file (`raftkv "
                "up --auth`). To create tokens while it stays open, restart them with --auth off (`raftkv up "
                "--no-auth`)"
            )

    async def close(self) -> None:
        await self._guard.close()

    def check_site(self, head: Head, route: Route) -> None:
        """Raises WrongHost or ForeignOrigin."""
        if head.from_browser and not route.serves_any_host:
            self.sites.check(route.method, head.host, head.headers)

    def check_cluster(self, head: Head) -> None:
        """Raises NotReady if the client has already used a cluster that was restored or recovered from this
        one, so that the client tries its next endpoint.

        Any client can send that header (`Raftkv-Predecessors`), so only the request fails, and the node keeps
        running.
        """
        cluster = self._consensus.leadership.cluster
        if cluster in head.predecessors.split():
            raise NotReady(
                f"this client has used a cluster that was recovered or restored from cluster {cluster}, and "
                "must not go back to it. Remove this node from its endpoints, or restart the client if it is "
                "meant to use this cluster"
            )

    def credentials(self, head: Head, certificate: Certificate | None) -> str | None:
        """Returns the Authorization header, or in its place an attestation of the client's certificate.
        Returns None if there is neither."""
        proof = self._proof(head, certificate)
        if self._attestations is None or not isinstance(proof, Certificate):
            return head.headers.get("Authorization")
        return f"Bearer {self._attestations.write(proof)}"

    def _proof(self, head: Head, certificate: Certificate | None) -> Head | Certificate:
        """Returns what identifies the caller: the headers or the TLS certificate. A member that relays a
        request presents its own certificate, which says nothing about the client."""
        if certificate is None or self._attestations is None:
            return head
        headers = head.headers
        return head if "Authorization" in headers or "Raftkv-Forwarded-By" in headers else certificate

    async def identify(
        self, head: Head, certificate: Certificate | None, *, deadline: Deadline, address: str
    ) -> Caller:
        """Returns the caller, and counts one operation against its rate limit. `address` is the client's.

        Raises Unauthenticated, RateLimited, Overloaded or NotReady."""
        if self.guard is None:
            return ANYONE
        caller: Caller | None
        try:
            caller = self.known_caller(head, certificate)
        except Unverified:
            caller = None  # Compiled code must not await while it handles an exception.
        if caller is None:
            authorization = self.credentials(head, certificate)
            caller = await self._guard.identify(authorization, deadline=deadline, address=address)
        self._guard.check_rate(caller)
        return caller

    def identify_monitor(self, head: Head, certificate: Certificate | None) -> Caller | None:
        """Returns a caller without permissions for a valid certificate that matches no user. Health checks
        and Prometheus use such certificates after etcd's `auth enable`. With `--auth tokens`, everyone needs
        a token.

        None means that this exception does not apply, so the request goes on to `identify`.
        """
        if self._always_requires or not self._consensus.machine.tokens.enabled:
            return None
        return self._guard.monitor(self.credentials(head, certificate))

    def known_caller(self, head: Head, certificate: Certificate | None) -> Caller:
        """Returns the caller immediately, without counting the request. Raises Unauthenticated, or Unverified
        if the token must be verified first."""
        guard = self._guard
        proof = head if certificate is None else self._proof(head, certificate)
        # The caller is cached in the head or the certificate. It stays valid until any token changes, which
        # replaces the epoch that `guard.current()` returns.
        caller = proof.caller
        if caller is not None and caller.validity.epoch is guard.current():
            guard.check_time(caller)
        else:
            caller = proof.caller = guard.caller(self.credentials(head, certificate))
        return caller

    def known_token(self, authorization: str) -> str:
        """Returns the id of the token if this node has verified it before, or else ""."""
        try:
            return "" if self.guard is None else self._guard.caller(authorization).id
        except (Unauthenticated, Unverified):
            return ""

    def check_rate(self, caller: Caller) -> None:
        """Counts one operation against the caller's rate limit. Raises RateLimited."""
        self._guard.check_rate(caller)

    def admit(self, caller: Rights, route: Route, key: bytes | None, query: Mapping[str, Any]) -> None:
        """Raises Forbidden unless the caller may use the route. `key` is set for a single-key write."""
        if self.guard is None:
            return
        match route.access:
            case "open" | "token" | "operations" | "read_key" | "read_range" | "read_lock":
                return
            case "write_key":
                assert key is not None
                caller.check_key("write", key)
                # `POSTED` has the operations that `?op=` selects, such as incr and append.
                kind = POSTED.get(query.get("op", ""))
                # A write whose response shows the value is a read as well.
                if query.get("prev", False) or (kind is not None and kind.reveals_value):
                    caller.check_key("read", key)
            case "write_range":
                if "prefix" in query:
                    caller.check_range("write", query["prefix"])
                else:
                    caller.check_between("write", query.get("start", b""), query.get("end") or None)
            case "tokens":
                caller.check_admin()
            case "operator":
                caller.check_operator()
            case "cluster":
                caller.check_cluster()
            case "nobody":
                raise Forbidden(f"{route.template} declares no access rule, so access is denied")
            case _:
                assert_never(route.access)

    def begin_audit(self, route: Route, key: bytes | None, query: Mapping[str, Any]) -> AccessedKeys | None:
        """Returns the keys that the route reads and writes, or None if the audit log does not record keys.
        Raises NotAudited if the request must be audited and can't be."""
        if route.audited:
            self.audit.check()
        if not self.audit.writes:
            return None
        touched = AccessedKeys()
        # `AccessedKeys` poses as a caller, and notes each key that it is asked about.
        self.admit(touched, route, key, query)
        self.audit.check_touched(touched)
        return touched

    def current_rights(self, caller: Caller) -> Caller:
        """Returns `caller`, or an updated caller if its permissions have changed. In that case, repeat the
        permission checks that the request has passed. Raises Unauthenticated if the token is no longer
        valid."""
        return caller if self.guard is None else self._guard.current_rights(caller)

    def audit_denial(self, caller: Caller, what: str, error: RaftkvError, request_id: str) -> None:
        """Records the error in the audit log if it is a denial. Call this with every error."""
        if isinstance(error, DENIALS):
            self.audit.denied(NOBODY if caller is ANYONE else caller.who, what, error, request_id)
