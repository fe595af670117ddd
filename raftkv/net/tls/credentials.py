"""The certificates that a port uses now, reloaded when their files change.

A reload never changes a context in use. If the new files are valid (`files.py`), new connections get new
contexts. Otherwise the old ones stay, so a mistake in a renewal does not take the node down.

A `Watcher` (`system/watched_files.py`) calls `poll` on its thread, and `take` on the event loop.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Literal

from raftkv.errors import ConfigError
from raftkv.net.tls.files import ApiFiles, Certificate, Loaded, PeerFiles
from raftkv.system.watched_files import Changes, Keys

log = logging.getLogger("raftkv.tls")

WARNING_INTERVAL_SECONDS = 86_400.0

Use = Literal["api", "peer"]


class _NotYetValid(ConfigError):
    def __init__(self, certificate: Certificate) -> None:
        self.usable_from = certificate.not_before
        super().__init__(
            f"{certificate.file}: the certificate is not valid before {time_text(self.usable_from)}"
        )


class Credentials:
    """The contexts of one port, from the last valid state of its files.

    `poll` runs on the watcher's thread, and only it uses `_changes` and `_usable_from`. It also reads
    `_loaded`, which is frozen, and which the event loop replaces in one assignment.
    """

    def __init__(self, use: Use, files: ApiFiles | PeerFiles) -> None:
        """Reads the files. Raises ConfigError."""
        self.use = use
        self.problem = ""  # why the current files were rejected; the older contexts stay in use
        self.reloads = 0  # reloads that succeeded
        self.failures = 0  # reloads that were rejected
        self.rejected = 0  # handshakes on this port that failed
        self.files = files
        self._changes = Changes(files.paths)
        self._loaded = files.load()
        # Whether a peer's certificate may name its host instead of the member, as this node's own did at
        # startup. A reload does not change this, so that members can switch to certificates with member names
        # one at a time.
        self.accepts_hosts = self._loaded.by_host
        self._usable_from: datetime | None = None  # when a not-yet-valid certificate becomes valid
        self._warned_at = float("-inf")
        if self._loaded.expected_rejection:
            log.warning('certificate_refused use=%s reason="%s"', use, self._loaded.expected_rejection)

    @property
    def server(self) -> ssl.SSLContext:
        return self._loaded.server

    @property
    def client(self) -> ssl.SSLContext:
        return self._loaded.client

    @property
    def certificates(self) -> tuple[Certificate, ...]:
        return self._loaded.certificates

    @property
    def own(self) -> list[Certificate]:
        return self._loaded.own

    def expired_files(self) -> list[str]:
        """Returns this port's own certificates that have expired. A file of CAs does not count, because it
        may hold an expired CA beside the one in use."""
        return [own.file for own in self._loaded.own if own.seconds_left() <= 0]

    @property
    def expected_rejection(self) -> str:
        """Why other nodes would reject this certificate, or "" if no reason is known."""
        return self._loaded.expected_rejection

    def count_rejection(self) -> None:
        self.rejected += 1

    def poll(self, *, at_once: bool = False) -> Loaded | ConfigError | None:
        """Reloads the files if they have changed, and otherwise returns None. A certificate that is not yet
        valid is retried once it is, since the CA's clock may be ahead."""
        has_become_valid = self._usable_from is not None and datetime.now(UTC) >= self._usable_from
        if not self._changes.consume(at_once=at_once or has_become_valid):
            return None
        self._usable_from = None
        try:
            loaded = self.files.load()
        except ConfigError as error:
            return error
        problem = self._new_problem(loaded)
        if isinstance(problem, _NotYetValid):
            self._usable_from = problem.usable_from
        return loaded if problem is None else problem

    def _new_problem(self, loaded: Loaded) -> ConfigError | None:
        """Returns a problem with the new files that those in use don't have."""
        if loaded.expected_rejection and not self._loaded.expected_rejection:
            return ConfigError(loaded.expected_rejection)
        now = datetime.now(UTC)
        if loaded.by_host and not self.accepts_hosts:
            return ConfigError(
                f"{loaded.own[0].file}: unlike the old certificate, it does not contain the member's name"
            )
        for new, old in zip(loaded.own, self._loaded.own, strict=True):
            if new.not_before > now >= old.not_before:
                return _NotYetValid(new)
            if new.seconds_left(now) <= 0 < old.seconds_left(now):
                return ConfigError(f"{new.file}: the certificate expired at {time_text(new.not_after)}")
        return None

    def take(self, outcome: Loaded | ConfigError) -> None:
        """Applies the result of `poll`."""
        if isinstance(outcome, ConfigError):
            self.failures += 1
            self.problem = str(outcome)
            log.error('tls_reload_failed use=%s reason="%s" kept=the_old_ones', self.use, outcome)
            return
        self.reloads += 1
        self.problem = ""
        self._loaded = outcome
        self._warned_at = float("-inf")
        log.info("tls_reloaded use=%s not_after=%s", self.use, time_text(outcome.certificates[0].not_after))

    def warn_if_due(self, now_s: float) -> None:
        """Logs once a day which certificates have expired or soon will."""
        if now_s - self._warned_at < WARNING_INTERVAL_SECONDS:
            return
        self._warned_at = now_s
        for certificate in self.certificates:
            remaining_s = certificate.seconds_left()
            fields = certificate.use, certificate.file, time_text(certificate.not_after)
            if remaining_s <= 0:
                log.error("certificate_expired use=%s file=%s not_after=%s", *fields)
            elif certificate.expires_soon():
                event = "certificate_expires use=%s file=%s not_after=%s days_left=%.1f"
                log.warning(event, *fields, remaining_s / 86_400)


def time_text(when: datetime) -> str:
    return when.strftime("%Y-%m-%dT%H:%M:%SZ")


@dataclass(slots=True)
class Security:
    """Which parts of security are on: for the log, `/v1/status` and the metrics."""

    api: Credentials | None = None
    peer: Credentials | None = None
    auth: str | None = None  # `--auth`
    # Whether the cluster's tokens are what closes a node without `--auth` (`TokenTable.closes_cluster`).
    is_closed: Callable[[], bool] = bool
    keys: tuple[Keys, ...] = ()  # The secret keys that are reloaded when their files change.
    issuer_errors: Callable[[], Sequence[str]] = tuple  # why the keys of OIDC providers can't be fetched

    @property
    def requires_tokens(self) -> bool:
        """Whether clients need a token, other than because of etcd's `auth enable`."""
        return self.is_closed() if self.auth is None else self.auth == "tokens"

    @property
    def off(self) -> list[str]:
        """The parts that are off, by their names in `/v1/status`."""
        states = {
            "tls": self.api is not None,
            "peer_tls": self.peer is not None,
            "auth": self.requires_tokens,
        }
        return [name for name, on in states.items() if not on]

    @property
    def ports(self) -> list[Credentials]:
        return [credentials for credentials in (self.api, self.peer) if credentials is not None]

    @property
    def watched(self) -> list[Credentials | Keys]:
        """Everything whose files are read again when they change."""
        return [*self.ports, *self.keys]

    @property
    def problems(self) -> list[str]:
        """Why changed files were not loaded."""
        return [watched.problem for watched in self.watched if watched.problem]
