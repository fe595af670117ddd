"""Misconfigures a working cluster the way operators do. Either everything works, or a check names the cause.

Each case starts two real nodes in this process, with TLS and tokens. A mistake must be visible in the running
cluster: a node doesn't start, or `raftkv status` and `doctor` report it. Some cases also require that `serve
--check` finds it beforehand, and that `/readyz` fails.
"""

from __future__ import annotations

import asyncio
import copy
import gc
import re
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from cryptography.x509.oid import ExtendedKeyUsageOID

from cluster.certificate_authority import Pair
from cluster.diagnosis.cluster_checks import node_checks
from cluster.diagnosis.health import assess_health
from cluster.diagnosis.survey import survey
from cluster.local import find_base_port
from cluster.local.nodes import get
from raftkv.access.secret import new_token
from raftkv.api.http.app import ApiServer
from raftkv.client import Client, tls_context
from raftkv.config.load import load
from raftkv.errors import Fatal
from raftkv.server import client_url, preflight
from raftkv.server.node import NodeServer
from tests.support.certificates import Certificates
from tests.support.waiting import HANG_S, until

NAMES = ("n1", "n2")
SECRET = "0123456789abcdef" * 2
PEER_TLS = {"peer_tls_cert": None, "peer_tls_key": None, "peer_tls_ca": None}


class Site:
    """The settings and files of a working cluster, for a case to change."""

    def __init__(self, directory: Path, base_port: int) -> None:
        self.directory = directory
        self.certificates = Certificates(directory)
        self.authority, self.other_authority = self.certificates.authority, self.certificates.other_authority
        self.token = new_token()[1]
        self._base_port = base_port
        self._files = 0
        self.urls = {name: f"https://127.0.0.1:{self.port(name, 'api')}" for name in NAMES}
        self.peers = {name: f"127.0.0.1:{self.port(name, 'raft')}" for name in NAMES}
        self.settings = {name: self._working(name) for name in NAMES}

    def _working(self, name: str) -> dict[str, object]:
        cert, key = self.certificates.node(name)
        ca = self.certificates.ca
        return {
            "name": name,
            "data_dir": self.directory / name,
            **{port: f"127.0.0.1:{self.port(name, port)}" for port in ("api", "raft", "ops_listen")},
            "tls_cert": cert,
            "tls_key": key,
            "tls_ca": ca,
            "peer_tls_cert": cert,
            "peer_tls_key": key,
            "peer_tls_ca": ca,
            "secret_file": self.file(SECRET),
            "auth": "tokens",
            "bootstrap_token_file": self.file(self.token),
            "heartbeat_ms": "30ms",
            "election_timeout_ms_min": "150ms",
        }

    def port(self, name: str, use: str) -> int:
        return self._base_port + 10 * NAMES.index(name) + ("api", "raft", "ops_listen", "spare").index(use)

    def file(self, content: str | bytes) -> Path:
        self._files += 1
        path = self.directory / f"file-{self._files}"
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        path.chmod(0o600)
        return path

    def n2(self, **settings: object) -> None:
        self.settings["n2"].update(settings)

    def both(self, **settings: object) -> None:
        for setting in self.settings.values():
            setting.update(settings)

    def url(self, template: str, use: str = "api") -> None:
        """Changes both client URLs, so that the leader's is wrong whoever is elected."""
        self.urls = {name: template.format(port=self.port(name, use)) for name in NAMES}

    def certificate(self, port: str, issue: Callable[[str], Pair]) -> None:
        for name, settings in self.settings.items():
            pair = issue(name)
            settings[f"{port}_cert"], settings[f"{port}_key"] = (
                self.file(pair.certificate),
                self.file(pair.key),
            )

    def flags(self, name: str) -> dict[str, object]:
        members = [f"{name}={self.peers[name]},{self.urls[name]}" for name in NAMES]
        return {"member": members, **self.settings[name]}

    def client(self, *names: str) -> Client:
        """Returns an admin client that uses the right addresses and trusts both CAs."""
        ca = self.file(self.authority.pair.certificate + self.other_authority.pair.certificate)
        pair = self.authority.client()
        tls = tls_context(ca, self.file(pair.certificate), self.file(pair.key))
        tls.check_hostname = False
        urls = [
            f"http{'s' if self.settings[name]['tls_cert'] else ''}://{self.settings[name]['api']}"
            for name in names
        ]
        return Client(urls, tls=tls, token=self.token, timeout_s=60)


@dataclass(frozen=True)
class Mistake:
    """A misconfiguration whose message must match the regular expression `cause`.

    `check` means that `serve --check` finds it, and `unready` that `/readyz` reports it.
    """

    name: str
    make: Callable[[Site], object]
    cause: str
    check: bool = False
    unready: bool = False


def with_client_certificates(site: Site) -> None:
    site.both(tls_client_ca=site.certificates.ca)


def without_client_auth(site: Site) -> None:
    with_client_certificates(site)
    site.certificate("tls", site.certificates.server_only)


def swapped_urls(site: Site) -> None:
    site.urls = {"n1": site.urls["n2"], "n2": site.urls["n1"]}


def store_below_a_file(site: Site) -> None:
    site.both(snapshots=f"file://{site.file('')}/store")


def named(*hosts: str) -> Callable[[Site], None]:
    return lambda site: site.certificate("tls", lambda name: site.authority.node(name, hosts))


EARLY = {"check": True}
UNREADY = {"unready": True}
EVERYWHERE = EARLY | UNREADY

MISTAKES = [
    # Certificates
    Mistake(
        "the wrong CA for the API",
        lambda s: s.both(tls_ca=s.file(s.other_authority.pair.certificate)),
        "refused by a node with --tls-ca",
        **EARLY,
    ),
    Mistake("a certificate for other hosts", named("kv.invalid"), "must list the host", **EARLY),
    Mistake(
        "an expired API certificate",
        lambda s: s.certificate("tls", lambda name: s.authority.node(name, days=-1)),
        "has expired",
        **EVERYWHERE,
    ),
    Mistake(
        "a peer certificate without clientAuth",
        lambda s: s.certificate("peer_tls", s.certificates.server_only),
        "must include clientAuth",
        **EARLY,
    ),
    Mistake(
        "a peer certificate without serverAuth",
        lambda s: s.certificate(
            "peer_tls", lambda name: s.authority.sign(name, [name], [ExtendedKeyUsageOID.CLIENT_AUTH], days=1)
        ),
        "must include serverAuth",
        **EARLY,
    ),
    Mistake(
        "another member's peer certificate",
        lambda s: s.certificate("peer_tls", lambda _: s.authority.node("n1")),
        "the certificate of n2 must have n2.raftkv",
        **EARLY,
    ),
    Mistake("another key", lambda s: s.n2(tls_key=s.settings["n1"]["tls_key"]), "is not the key of", **EARLY),
    Mistake(
        "peer TLS on one member only", lambda s: s.n2(**PEER_TLS), "both nodes or neither use TLS", **UNREADY
    ),
    Mistake(
        "client certificates on one member only",
        lambda s: s.n2(tls_client_ca=s.certificates.ca),
        "different --tls-client-ca",
    ),
    # URLs and ports
    Mistake(
        "https:// without TLS",
        lambda s: s.both(tls_cert=None, tls_key=None),
        "does not speak TLS",
        **EARLY,
    ),
    Mistake(
        "a URL with the port for health checks",
        lambda s: s.url("http://127.0.0.1:{port}", "ops_listen"),
        "points to the --ops-listen port",
    ),
    Mistake("swapped URLs", swapped_urls, "it points to n[12]; each member needs"),
    Mistake(
        "a raft port that differs from the member list",
        lambda s: s.n2(raft=f"127.0.0.1:{s.port('n2', 'spare')}"),
        "connection refused",
        **EVERYWHERE,
    ),
    Mistake("an address of another machine", lambda s: s.n2(raft="192.0.2.1:8401"), "can't listen", **EARLY),
    # Names
    Mistake("a name that is no member", lambda s: s.n2(name="node2"), "not among the members", **EARLY),
    Mistake(
        "different member lists",
        lambda s: s.n2(
            member=[f"n1={s.peers['n1']},{s.urls['n1']}", f"n2={s.peers['n2']},https://127.0.0.2:1"]
        ),
        "give every node the same names",
    ),
    Mistake("a founder with --join", lambda s: s.n2(join="true"), "was started with --join", **UNREADY),
    Mistake(
        "one data directory for two nodes",
        lambda s: s.n2(data_dir=s.directory / "n1"),
        "belongs to|two nodes can't share",
    ),
    # Secrets and tokens
    Mistake("different secrets", lambda s: s.n2(secret_file=s.file(SECRET[::-1])), "its secret", **UNREADY),
    Mistake(
        "different secrets below the same comment",
        lambda s: [
            settings.update(secret_file=s.file(f"# the cluster secret, keep private\n{name}{SECRET}\n"))
            for name, settings in s.settings.items()
        ],
        "its secret",
        **UNREADY,
    ),
    Mistake(
        "a comment instead of a secret",
        lambda s: s.both(secret_file=s.file("# put the cluster secret here\n")),
        "there is no secret",
        **EARLY,
    ),
    Mistake("tokens on one member only", lambda s: s.n2(auth="off"), "different --auth"),
    Mistake("no first token", lambda s: s.both(bootstrap_token_file=None), "no token yet", **UNREADY),
    Mistake(
        "an issuer whose keys are missing",
        lambda s: s.both(issuer=[f"https://issuer.invalid={s.directory}/keys.json"]),
        "the keys of --issuer https://issuer.invalid can't be read",
        **EARLY,
    ),
    # Stores
    Mistake("a store that can't be created", store_below_a_file, "Not a directory", **UNREADY),
    Mistake(
        "a store on one member only",
        lambda s: s.n2(snapshots=f"file://{s.directory}"),
        "different --snapshots",
    ),
]

HARMLESS: dict[str, Callable[[Site], object]] = {
    "nothing": lambda s: None,
    "only --peer-tls-ca names the CA": lambda s: s.both(tls_ca=None),
    "client certificates": with_client_certificates,
    "an API certificate without clientAuth": without_client_auth,
    "no CA for the API": lambda s: s.both(tls_ca=None, **PEER_TLS),
    "a secret saved by Windows, with a comment": lambda s: s.n2(
        secret_file=s.file(f"# the cluster secret\r\n{SECRET}\r\n".encode("utf-16"))
    ),
}

# A node can't tell these from a URL that only its clients can reach, so only `serve --check` rejects them.
UNREACHABLE_URLS = {
    "http:// with TLS": (("http://127.0.0.1:{port}", "api"), "begin with https"),
    "an unused port": (("https://127.0.0.1:{port}", "spare"), "connection refused. Does --api"),
    "another address": (("https://127.0.0.2:{port}", "api"), "Does --api of n. listen there"),
}


@pytest.fixture(scope="module")
def base_port() -> int:
    return find_base_port(len(NAMES))


@pytest.fixture
def site(tmp_path: Path, base_port: int, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr(client_url, "RECHECK_S", 0.1)
    return Site(tmp_path, base_port)


async def check_errors(site: Site) -> list[str]:
    errors = []
    for name in NAMES:
        try:
            errors += (await asyncio.to_thread(preflight.check, load(site.flags(name), {}))).errors
        except Fatal as error:
            errors.append(str(error))
    return errors


@asynccontextmanager
async def running(site: Site) -> AsyncIterator[dict[str, str]]:
    """Starts the nodes one after the other. Yields the errors of those that have stopped, by name."""
    stopped: dict[str, str] = {}
    servers = []

    async def run(name: str, started: asyncio.Event) -> None:
        try:
            config = load(site.flags(name), {})
            servers.append(
                NodeServer(
                    config, open_files=1024, on_listening=lambda _: started.set(), on_ready=lambda _: None
                )
            )
            await servers[-1].run()
        except Fatal as error:
            stopped[name] = str(error)
        started.set()

    async with asyncio.TaskGroup() as tasks:
        try:
            for name in NAMES:
                tasks.create_task(run(name, started := asyncio.Event()))
                await started.wait()
            yield stopped
        finally:
            for server in servers:
                server.raft.halt()  # skips the leadership transfer
                server.raft.engine = None
                server.stop()
    # A TLS connection that was closed at the last moment still waits for its other end.
    transports = asyncio.get_running_loop()._transports
    await until(lambda: all(transport.is_closing() for transport in transports.values()))


async def readyz(site: Site, name: str) -> tuple[int, str]:
    status, body = await asyncio.to_thread(get, f"http://127.0.0.1:{site.port(name, 'ops_listen')}/readyz")
    return status, body.decode()


async def use_every_node(site: Site) -> None:
    """Sends each node a write, and a request that only the leader can serve."""
    for name in NAMES:
        while (await readyz(site, name))[0] != 200:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        async with site.client(name) as client:
            await client.put(name, b"written")
            await client.create_token(f"via-{name}", [("read", "")])


async def reported_problems(client: Client) -> tuple[str, str]:
    """Returns the problems that `raftkv status` prints, and the checks of `raftkv doctor` that aren't ok."""
    nodes = await survey(client, timeout_s=0.5)
    doctor = [check.detail for check in node_checks(nodes, {}) if check.state != "ok"]
    return "\n".join(assess_health(nodes).problems), "\n".join(doctor)


@pytest.mark.parametrize("mistake", MISTAKES, ids=lambda mistake: mistake.name)
async def test_check_identifies_the_misconfiguration(site: Site, mistake: Mistake) -> None:
    mistake.make(site)
    if mistake.check:
        assert re.search(mistake.cause, "\n".join(await check_errors(site)))
    async with running(site) as stopped, site.client(*NAMES) as client:
        observed: object = None
        with suppress(TimeoutError):
            async with asyncio.timeout(HANG_S):
                while not re.search(mistake.cause, "\n".join(stopped.values())):
                    if mistake.unready:
                        observed = responses = [await readyz(site, name) for name in NAMES]
                        if any(
                            status == 503 and re.search(mistake.cause, body) for status, body in responses
                        ):
                            return
                    else:
                        observed = reports = await reported_problems(client)
                        if all(re.search(mistake.cause, report) for report in reports):
                            return
                    await asyncio.sleep(0.05)
                return
        pytest.fail(f"no check names the cause: {observed}, {stopped}")


@pytest.mark.parametrize("change", HARMLESS)
async def test_everything_works_and_every_check_passes(
    site: Site, change: str, caplog: pytest.LogCaptureFixture
) -> None:
    HARMLESS[change](site)
    assert await check_errors(site) == []
    async with running(site), site.client(*NAMES) as both, asyncio.timeout(HANG_S):
        await use_every_node(site)
        while (await reported_problems(both))[0]:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        assert await check_errors(site) == []  # The check also passes while the nodes run.
    assert 'denied who=- what="HEAD' not in caplog.text, "a node's check of its own URL fills the audit log"


@pytest.mark.parametrize(("url", "cause"), UNREACHABLE_URLS.values(), ids=UNREACHABLE_URLS)
async def test_members_need_only_each_others_raft_port(site: Site, url: tuple[str, str], cause: str) -> None:
    site.url(*url)
    assert re.search(cause, "\n".join(await check_errors(site)))
    async with running(site), asyncio.timeout(HANG_S):
        await use_every_node(site)


def test_the_check_closes_a_connection_whose_client_is_slow_to_end_tls(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def request() -> None:
        client.connect(("127.0.0.1", site.port("n1", "api")))
        client.sendall(b"GET / HTTP/1.1\r\n\r\n")
        assert client.recv(12) == b"HTTP/1.1 503"

    monkeypatch.setattr(preflight, "probe", lambda *_: asyncio.to_thread(request))
    with tls_context(site.certificates.ca).wrap_socket(
        socket.socket(), server_hostname="127.0.0.1"
    ) as client:
        assert preflight.check(load(site.flags("n1"), {})).errors == []
        gc.collect()  # An open transport would fail the test with a ResourceWarning.


async def test_a_node_reads_its_capacity_before_it_serves(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a node that restarts on a full disk would accept the first writes."""
    free_bytes, open_api = [], ApiServer.open

    async def note_and_open(api: ApiServer, *arguments: Any, **options: Any) -> None:
        free_bytes.append(api.service.capacity.reading.disk_free)
        await open_api(api, *arguments, **options)

    monkeypatch.setattr(ApiServer, "open", note_and_open)
    async with running(site):
        assert len(free_bytes) == len(NAMES)
        assert None not in free_bytes


@pytest.mark.soak
@pytest.mark.advice("config")
@pytest.mark.parametrize("mistake", MISTAKES, ids=lambda mistake: mistake.name)
async def test_correcting_the_setting_is_enough(site: Site, mistake: Mistake) -> None:
    """The mistake must leave nothing in the data directories that outlasts it."""
    right = copy.deepcopy((site.settings, site.urls, site.peers))
    mistake.make(site)
    async with running(site), site.client(*NAMES) as client:
        await reported_problems(client)
    site.settings, site.urls, site.peers = right
    assert await check_errors(site) == []
    async with running(site), asyncio.timeout(HANG_S):
        await use_every_node(site)


@pytest.mark.parametrize(
    ("addresses", "is_wildcard"),
    [
        ("0.0.0.0:1,https://h:2", True),
        ("0:1,https://h:2", True),
        ("h:1,https://[::]:2", True),
        ("0.example:1,https://[::1]:2", False),
    ],
)
def test_an_advertised_wildcard_fails_the_check_unless_the_member_is_alone(
    tmp_path: Path, addresses: str, is_wildcard: bool
) -> None:
    site = Site(tmp_path, find_base_port(2))
    site.peers["n2"], site.urls["n2"] = addresses.split(",")
    assert bool(preflight.check(load(site.flags("n1"), {})).errors) == is_wildcard
    alone = preflight.check(load(site.flags("n2") | {"member": [f"n2={addresses}"]}, {}))
    assert (alone.errors, "wildcard" in str(alone.warnings)) == ([], is_wildcard)
