"""A running client follows the rotation of its token, its CA and its certificate."""

from __future__ import annotations

import asyncio
import base64
import io
import json
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import pytest

from raftkv.client import BadRequest, Client, OutcomeUnknown, Unavailable, credentials, tls_context
from raftkv.client.credentials import CredentialSource
from raftkv.client.transport import requests
from raftkv.client.transport.connections import Connections, NoResponse
from tests.contract.audit_log import start, stop_and_read_log
from tests.contract.tokens import install_token, make_token, revoke
from tests.support.certificates import Certificates
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S
from tests.unit.fake_node import Drop, FakeNode, Silence, problem, written


@pytest.fixture(autouse=True)
def clock(monkeypatch) -> list[float]:
    """Stands still, so that only a failed request makes the client check its files."""
    now = [0.0]
    monkeypatch.setattr(credentials, "monotonic", lambda: now[0])
    return now


@asynccontextmanager
async def rotating(directory: Path, **options: object) -> AsyncIterator[tuple[Client, Callable]]:
    node, file, tokens = await start(directory / "audit"), directory / "token", []

    def rotate(*, revokes: bool = True) -> None:
        tokens.append(install_token(make_token(("read", b""), ("write", b"")), node))
        file.write_text(tokens[-1].text)
        if revokes and len(tokens) > 1:
            revoke(tokens[-2], node)

    rotate()
    async with Client(f"http://127.0.0.1:{node.api.port}", token=file, timeout_s=100, **options) as client:
        await client.put("a", "0")
        yield client, rotate
    await stop_and_read_log(node)


@pytest.mark.parametrize("options", [{}, {"patient": False, "idempotent": False}])
async def test_each_kind_of_call_continues_with_the_new_token(tmp_path: Path, options: dict) -> None:
    async with rotating(tmp_path, **options) as (client, rotate):
        rotate()
        await asyncio.gather(*(client.incr("a") for _ in range(5)))
        rotate()
        assert (await client.get("a")).value == b"5"
        rotate()
        assert [item.key async for item in client.export()] == ["a"]
        rotate()
        with pytest.raises(BadRequest, match="too_large"):  # The upload has been authenticated.
            await client.put("b", io.BytesIO(bytes(8 << 20)))


async def test_open_watches_and_lock_waits_continue_with_the_new_token(tmp_path: Path) -> None:
    async def wait_for_lock() -> bool:
        async with client.lock("jobs", ttl_s=600) as lock:
            return lock.held

    async with rotating(tmp_path) as (client, rotate), aclosing(client.watch("a", initial=True)) as changes:
        await anext(changes)
        async with asyncio.timeout(HANG_S), client.lock("jobs", ttl_s=600) as lock:
            waiter = asyncio.create_task(wait_for_lock())
            while not (await client.lock_holder("jobs"))["waiting"]:
                pass
            rotate()
            await client.put("a", "1", lock=lock)
        assert ((await anext(changes)).value, await waiter) == (b"1", True)


async def test_an_open_batch_continues_with_the_new_token(tmp_path: Path) -> None:
    async def operations() -> AsyncIterator[dict]:
        for _ in range(3):
            yield {"op": "incr", "key": "a"}
            assert (await results.get()).error is None
            rotate()

    results: asyncio.Queue = asyncio.Queue()
    async with rotating(tmp_path) as (client, rotate):
        await client.batch(operations(), results.put_nowait)
        assert (await client.get("a")).value == b"3"


@pytest.mark.parametrize(("text", "sent"), [("a", ["a"]), ("", ["a"]), ("b", ["a", "b"])])
async def test_a_rejected_token_is_never_sent_again(tmp_path: Path, text: str, sent: list[str]) -> None:
    def reject(_request: object):
        file.write_text(text)
        return problem(401, "unauthenticated")

    (file := tmp_path / "token").write_text("a")
    async with FakeNode(reject) as node, Client(node.url, token=file) as client:
        with pytest.raises(BadRequest, match="unauthenticated"):
            await client.put("k", "")
    assert [request.headers["authorization"].split()[1] for request in node.requests] == sent


def jwt(subject: str, expiry: int) -> str:
    claims = json.dumps({"iss": "issuer", "sub": subject, "exp": expiry}).encode()
    return f"e30.{base64.urlsafe_b64encode(claims).decode().rstrip('=')}.c2ln"


@pytest.mark.parametrize(
    ("failure", "old", "new", "switches"),
    [
        (Drop(), "a", "b", False),
        (Silence(), "a", "b", False),
        (problem(503, "no_leader", retryable=True), "a", "b", True),
        (Drop(), jwt("app", 1), jwt("app", 2), True),
        (Drop(), jwt("app", 1), jwt("other", 1), False),
    ],
    ids=["lost", "hedged", "not applied", "renewed JWT", "another subject"],
)
async def test_a_write_that_may_have_been_applied_keeps_its_identity(
    tmp_path: Path, clock, monkeypatch, failure, old: str, new: str, switches: bool
) -> None:
    """Idempotency keys are scoped to a token, so a retry with another one would be applied again."""

    def fail(_request: object):
        file.write_text(new)
        clock[0] += 1
        return failure

    monkeypatch.setattr(requests, "ATTEMPT_SECONDS_FIRST", 0.05 if failure == Silence() else HANG_S)
    (file := tmp_path / "token").write_text(old)
    async with FakeNode(fail, written()) as node, Client(node.url, token=file) as client:
        await client.put("k", "")
    assert node.requests[1].headers["authorization"] == f"Bearer {new if switches else old}"


@pytest.mark.parametrize("revokes", [False, True])
async def test_a_batch_that_is_cut_during_a_rotation_repeats_no_write(tmp_path, clock, monkeypatch, revokes):
    async def lose_response(*arguments, send=Connections.open, **options):
        monkeypatch.setattr(Connections, "open", send)
        async with (await send(*arguments, **options)).stream as stream:
            await stream.content.readline()
        rotate(revokes=revokes)
        clock[0] += 1
        raise NoResponse("reset", connected=True)

    results = []
    monkeypatch.setattr(Connections, "open", lose_response)
    async with rotating(tmp_path) as (client, rotate):
        await client.batch([{"op": "incr", "key": "a"}] * 2, results.append)
        assert (await client.get("a")).value == b"2"
    assert [each.error and type(each.error) for each in results] == [
        OutcomeUnknown if revokes else None,
        None,
    ]


def test_files_are_checked_each_second_even_after_a_change_of_directory(tmp_path, clock, monkeypatch) -> None:
    (file := tmp_path / "token").write_text("a")
    monkeypatch.chdir(tmp_path)
    source, tokens = CredentialSource(Path("token"), None), []
    monkeypatch.chdir("/")
    for now, text in ((0, "a"), (0.9, "b"), (1, "b"), (2, ""), (3, "c")):
        clock[0] = now
        file.write_text(text)
        tokens.append(source.current().token)
    assert tokens == ["a", "a", "b", "b", "c"]


def issue(directory: Path) -> Certificates:
    directory.mkdir()
    certificates = Certificates(directory)
    certificates.write("client", certificates.authority.client())
    return certificates


def files_in(directory: Path) -> list[Path]:
    return [directory / name for name in ("test-ca.pem", "client.pem", "client.key")]


@asynccontextmanager
async def serving(certificates: Certificates) -> AsyncIterator[str]:
    """Yields the URL of a server that requires a client certificate from its own CA."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(
            b"HTTP/1.1 200 OK\r\nRaftkv-Served-By: n1\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}"
        )
        writer.transport.abort()

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*certificates.node("n1"))
    context.load_verify_locations(certificates.ca)
    context.verify_mode = ssl.CERT_REQUIRED
    async with await asyncio.start_server(respond, "127.0.0.1", 0, ssl=context) as server:
        yield f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def test_a_swapped_symbolic_link_replaces_the_ca_and_the_certificate(tmp_path: Path) -> None:
    (link := tmp_path / "..data").symlink_to("old")
    async with serving(issue(tmp_path / "old")) as old, serving(issue(tmp_path / "new")) as new:
        tls = tls_context(*files_in(link))
        async with Client(new, tls=tls) as client:
            assert await client.status(old) == {}
            link.unlink()
            link.symlink_to("new")
            assert await client.status(new) == {}
        async with Client(old, tls=tls, patient=False) as client:
            with pytest.raises(Unavailable, match="certificate verify failed"):
                await client.status()


@pytest.mark.parametrize("damage", ["empty CA", "missing certificate", "another key"])
def test_invalid_files_are_reported_once_and_replace_nothing(tmp_path: Path, damage: str, caplog) -> None:
    certificates = issue(tmp_path / "tls")
    ca, certificate, key = files = files_in(tmp_path / "tls")
    contents = {file: file.read_bytes() for file in files}
    source = CredentialSource(None, tls := tls_context(*files))
    match damage:
        case "empty CA":
            ca.write_text("")
        case "missing certificate":
            certificate.unlink()
        case "another key":
            certificates.node("n1")[1].replace(key)
    assert source.reload().tls is source.reload().tls is tls
    assert caplog.text.count("credentials_reload_failed") == 1
    for file, content in contents.items():
        file.write_bytes(content)
    assert source.reload().tls is tls, "the connections were discarded, although nothing has changed"


def test_the_supervisor_of_a_local_cluster_trusts_a_new_ca(tmp_path: Path, clock) -> None:
    with LocalCluster(tmp_path / "data", nodes=1, tls=True) as cluster:  # No node is started.
        assert len(cluster.client_tls.get_ca_certs()) == 1
        with (tmp_path / "data/tls/ca.pem").open("ab") as bundle:
            bundle.write(issue(tmp_path / "new").ca.read_bytes())
        clock[0] += 1
        assert len(cluster.client_tls.get_ca_certs()) == 2


def test_a_failed_reload_is_repeated(tmp_path: Path, clock, caplog) -> None:
    old, new = issue(tmp_path / "old"), issue(tmp_path / "new")
    source = CredentialSource(None, tls := tls_context(old.ca))
    tls.load_verify_locations(new.ca)
    new.ca.replace(old.ca)
    for _ in range(2):
        assert source.current().tls is tls
        clock[0] += 1
    new.ca.symlink_to(old.ca)
    assert source.current().tls is not tls
    assert caplog.text.count("credentials_reload_failed") == 1


async def test_a_reload_keeps_the_programs_own_tls_settings(tmp_path: Path) -> None:
    old, new = issue(tmp_path / "old"), issue(tmp_path / "new")
    tls = tls_context(old.ca)
    tls.minimum_version = ssl.TLSVersion.TLSv1_3
    tls.load_cert_chain(*files_in(tmp_path / "new")[1:])
    old.ca.write_bytes(new.ca.read_bytes())
    async with serving(new) as url, Client(url, tls=tls) as client:
        assert await client.status() == {}
    assert CredentialSource(None, tls).current().tls.minimum_version == ssl.TLSVersion.TLSv1_3
