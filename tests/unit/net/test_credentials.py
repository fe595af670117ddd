"""Certificate and key files: what is rejected at startup, and what is reloaded on change."""

from __future__ import annotations

import asyncio
import os
import ssl
from datetime import UTC, datetime, timedelta, tzinfo
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization

from cluster import certificate_authority
from cluster.certificate_authority import Authority, Pair
from raftkv.errors import ConfigError
from raftkv.net.tls.contexts import client_context
from raftkv.net.tls.credentials import Credentials
from raftkv.net.tls.files import ApiFiles, Certificate, Loaded, PeerFiles, _check_handshake
from raftkv.net.tls.members import names_host, names_member
from raftkv.system.watched_files import Watcher
from tests.support.certificates import Certificates, issue

NAME = "n1"


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path)


@pytest.fixture
def files(certificates: Certificates) -> PeerFiles:
    return PeerFiles(NAME, *certificates.node(NAME), certificates.ca)


def poll_twice(credentials: Credentials) -> Loaded | ConfigError | None:
    """Polls twice, as a change requires."""
    first = credentials.poll()
    assert first is None
    return credentials.poll()


# --- At startup -------------------------------------------------------------------------------------------


def break_files(defect: str, files: PeerFiles, certificates: Certificates) -> None:
    """Makes the files invalid in one way."""
    match defect:
        case "no certificate":
            files.cert.unlink()
        case "no key":
            files.key.unlink()
        case "no CA":
            files.ca.unlink()
        case "a directory":
            files.cert.unlink()
            files.cert.mkdir()
        case "text for a certificate":
            files.cert.write_text("certificate")
        case "text for a CA":
            files.ca.write_text("CA")
        case "a truncated key":
            files.key.write_bytes(files.key.read_bytes()[:100])
        case "another's key":
            files.key.write_bytes(certificates.authority.node(NAME).key)
        case "another's certificate":
            install_pair(files, certificates.authority.node("n3"))
        case "a client's certificate":
            install_pair(files, certificates.authority.client())
        case "a certificate of another CA":
            install_pair(files, certificates.other_authority.node(NAME))
        case "a server-only certificate":
            install_pair(files, certificates.server_only(NAME))
        case "an encrypted key":
            key = serialization.load_pem_private_key(Path(files.key).read_bytes(), None)
            encoding = (serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8)
            encrypted = key.private_bytes(*encoding, serialization.BestAvailableEncryption(b"secret"))
            Path(f"{files.key}.new").write_bytes(encrypted)
            os.replace(f"{files.key}.new", files.key)


def install_pair(files: PeerFiles, pair: Pair) -> None:
    files.cert.write_bytes(pair.certificate)
    files.key.write_bytes(pair.key)


BROKEN = {
    "no certificate": "cannot be read",
    "no key": "cannot be read",
    "no CA": "cannot be read",
    "a directory": "cannot be read",
    "text for a certificate": "not a certificate and its key",
    "text for a CA": "no certificates in PEM",
    "a truncated key": "not a certificate and its key",
    "another's key": "is not the key of the certificate",
    "another's certificate": "must have n1.raftkv or n1 as a DNS name",
    "a client's certificate": "is issued to nobody",
    "a certificate of another CA": "would be refused by a peer",
    "a server-only certificate": "would be refused by a peer",
    "an encrypted key": "the key is encrypted",
}


@pytest.mark.parametrize("defect", BROKEN)
def test_node_does_not_start_with_invalid_files(
    defect: str, files: PeerFiles, certificates: Certificates
) -> None:
    break_files(defect, files, certificates)
    with pytest.raises(ConfigError, match=BROKEN[defect]):
        Credentials("peer", files)


@pytest.mark.parametrize("defect", BROKEN)
def test_old_files_stay_in_use_while_the_new_ones_are_invalid(
    defect: str, files: PeerFiles, certificates: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    credentials = Credentials("peer", files)
    server, client = credentials.server, credentials.client
    break_files(defect, files, certificates)
    outcome = poll_twice(credentials)
    assert isinstance(outcome, ConfigError)
    credentials.take(outcome)
    assert (credentials.server, credentials.client) == (server, client)
    assert BROKEN[defect] in credentials.problem
    assert any(
        record.levelname == "ERROR" and "tls_reload_failed" in record.message for record in caplog.records
    )
    assert credentials.poll() is None  # reported once, not every second


def test_expired_certificate_is_reported_but_does_not_prevent_startup(
    certificates: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    """The clock may be wrong rather than the certificate."""
    cert, key = certificates.write("old", certificates.authority.node(NAME, days=-1))
    credentials = Credentials("peer", PeerFiles(NAME, cert, key, certificates.ca))
    credentials.warn_if_due(0.0)
    credentials.warn_if_due(1.0)
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    assert "certificate_expired" in caplog.text


def test_slow_clock_does_not_prevent_startup(
    files: PeerFiles, certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    install_pair(files, not_yet_valid_pair(certificates, monkeypatch))
    Credentials("peer", files)
    Credentials("api", ApiFiles(files.cert, files.key, certificates.ca, certificates.ca))


def not_yet_valid_pair(certificates: Certificates, monkeypatch: pytest.MonkeyPatch) -> Pair:
    """Returns a node's key pair that becomes valid in two days."""
    with monkeypatch.context() as patched:
        patched.setattr(certificate_authority, "SKEW", -timedelta(days=2))
        return certificates.authority.node(NAME)


@pytest.mark.parametrize(
    ("lifetime_days", "days_left", "warns"),
    [(365, 15, False), (365, 13, True), (6, 3, False), (6, 1, True), (365, -1, True)],
)
def test_expiry_warning_starts_at_two_weeks_or_a_quarter_of_the_lifetime(
    lifetime_days: float, days_left: float, warns: bool
) -> None:
    """Short-lived certificates are renewed automatically; their normal state must not raise an alarm."""
    expiry = datetime.now(UTC) + timedelta(days=days_left)
    assert Certificate("api", "", (), expiry - timedelta(days=lifetime_days), expiry).expires_soon() == warns


def test_upcoming_expiry_is_logged_once_a_day(
    certificates: Certificates, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    cert, key = certificates.write("short", certificates.authority.node(NAME, days=3))
    credentials = Credentials("api", ApiFiles(cert, key))
    monkeypatch.setattr("raftkv.net.tls.files.EXPIRES_SOON_SHARE", 1.0)
    for now_s in (0.0, 1.0, 86_399.0, 86_401.0):
        credentials.warn_if_due(now_s)
    assert [record.levelname for record in caplog.records] == ["WARNING", "WARNING"]


# --- Reloading --------------------------------------------------------------------------------------------


def test_new_key_pair_is_loaded_into_new_contexts(files: PeerFiles, certificates: Certificates) -> None:
    credentials = Credentials("peer", files)
    server, client = credentials.server, credentials.client
    pair = certificates.authority.node(NAME, days=10)
    files.cert.write_bytes(pair.certificate)
    assert credentials.poll() is None
    files.key.write_bytes(pair.key)
    outcome = poll_twice(credentials)
    assert isinstance(outcome, Loaded)
    credentials.take(outcome)
    assert credentials.server is not server
    assert credentials.client is not client
    assert 9 * 86_400 < credentials.certificates[0].seconds_left() < 10 * 86_400
    assert credentials.poll() is None


def test_expired_certificate_does_not_replace_a_valid_one(
    files: PeerFiles, certificates: Certificates
) -> None:
    credentials = Credentials("peer", files)
    install_pair(files, certificates.authority.node(NAME, days=-1))
    outcome = poll_twice(credentials)
    assert isinstance(outcome, ConfigError)
    assert "expired" in str(outcome)


def test_not_yet_valid_certificate_is_loaded_once_it_is_valid(
    files: PeerFiles, certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The CA's clock may be ahead of this node's. The files do not change again."""
    credentials = Credentials("peer", files)
    install_pair(files, not_yet_valid_pair(certificates, monkeypatch))
    outcome = poll_twice(credentials)
    assert isinstance(outcome, ConfigError)
    assert "not valid before" in str(outcome)
    assert credentials.poll() is None

    class FutureDatetime(datetime):
        @classmethod
        def now(cls, tz: tzinfo | None = None) -> datetime:  # type: ignore[override]
            return datetime.now(tz) + timedelta(days=2)

    monkeypatch.setattr("raftkv.net.tls.credentials.datetime", FutureDatetime)
    assert isinstance(credentials.poll(), Loaded)
    assert credentials.poll() is None


def test_corrected_permissions_count_as_a_change(files: PeerFiles) -> None:
    """Changing the owner of a key that only root could read leaves its content unchanged."""
    credentials = Credentials("peer", files)
    files.key.chmod(0o640)
    assert isinstance(poll_twice(credentials), Loaded)


def test_expired_ca_next_to_a_valid_one_does_not_block_renewal(
    files: PeerFiles, certificates: Certificates
) -> None:
    """Nor does it let an expired certificate replace a valid one."""
    credentials = Credentials("peer", files)
    old = Authority.generate("the old CA", days=-1).pair.certificate
    files.ca.write_bytes(old + certificates.ca.read_bytes())
    outcome = poll_twice(credentials)
    assert isinstance(outcome, Loaded)
    credentials.take(outcome)
    install_pair(files, certificates.authority.node(NAME, days=-1))
    assert "expired" in str(poll_twice(credentials))


def test_certificate_for_another_host_does_not_replace_an_accepted_one(
    files: PeerFiles, certificates: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    """Clients would reject it. One without `clientAuth` is fine, since members don't call the API port."""
    api = ApiFiles(files.cert, files.key, certificates.ca, certificates.ca, "127.0.0.1")
    credentials = Credentials("api", api)
    assert not caplog.records
    install_pair(files, certificates.server_only(NAME))
    assert isinstance(poll_twice(credentials), Loaded)
    install_pair(files, certificates.authority.node(NAME, ["10.0.0.1"]))
    assert "would be refused by a node with" in str(poll_twice(credentials))
    Credentials("api", api)
    assert "certificate_refused use=api" in caplog.text


def test_repaired_file_is_loaded_and_clears_the_problem(files: PeerFiles, certificates: Certificates) -> None:
    credentials = Credentials("peer", files)
    valid = files.key.read_bytes()
    files.key.write_text("")
    outcome = poll_twice(credentials)
    assert isinstance(outcome, ConfigError)
    credentials.take(outcome)
    files.key.write_bytes(valid)
    repaired = poll_twice(credentials)
    assert isinstance(repaired, Loaded)
    credentials.take(repaired)
    assert (credentials.problem, credentials.reloads, credentials.failures) == ("", 1, 1)


def test_replaced_symlink_counts_as_a_change(tmp_path: Path, certificates: Certificates) -> None:
    """Kubernetes updates a mount by replacing a symlink to a directory."""
    for number in (1, 2):
        directory = tmp_path / f"data{number}"
        directory.mkdir()
        certificates.authority.node(NAME).write(directory, "tls")
    link = tmp_path / "data"
    link.symlink_to("data1")
    credentials = Credentials("api", ApiFiles(link / "tls.pem", link / "tls.key"))
    (tmp_path / "new").symlink_to("data2")
    os.replace(tmp_path / "new", link)
    assert isinstance(poll_twice(credentials), Loaded)


def test_watcher_reloads_changes_and_checks_immediately_on_request(
    files: PeerFiles, certificates: Certificates
) -> None:
    async def main() -> None:
        credentials = Credentials("peer", files)
        watcher = Watcher([credentials], poll_seconds=3600)  # only the explicit request can trigger it
        watcher.start()
        try:
            install_pair(files, certificates.authority.node(NAME))
            watcher.poll_now()
            async with asyncio.timeout(60):
                while not credentials.reloads:  # noqa: ASYNC110 a thread's doing
                    await asyncio.sleep(0.005)
        finally:
            watcher.stop()

    asyncio.run(main())


# --- identity ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("names", "matches"),
    [
        (("n1",), True),
        (("n1.raftkv",), True),
        (("x", "n1.raftkv"), True),
        (("n2",), False),
        (("*.raftkv",), False),
        (("*",), False),
        (("N1",), False),
        (("n1.raftkv.example.org",), False),
        (("n11",), False),
        ((), False),
    ],
)
def test_member_name_must_match_exactly(names: tuple[str, ...], matches: bool) -> None:
    assert names_member(names, "n1") is matches


def test_members_require_tls_1_3(files: PeerFiles) -> None:
    credentials = Credentials("peer", files)
    for context in (credentials.server, credentials.client):
        assert context.minimum_version == ssl.TLSVersion.TLSv1_3
        assert context.verify_mode == ssl.CERT_REQUIRED


def test_a_member_may_connect_with_a_second_certificate(certificates: Certificates) -> None:
    def files(name: str) -> PeerFiles:
        client = certificates.named(name, alternatives=[x509.DNSName(name)])
        return PeerFiles(NAME, *server, certificates.ca, "127.0.0.1", certificates.write(name, client))

    server = certificates.write("server", certificates.server_only(NAME))
    credentials = Credentials("peer", files(NAME))
    assert [certificate.use for certificate in credentials.certificates] == ["peer", "peer_client", "peer_ca"]
    with pytest.raises(ConfigError, match=f"--peer-tls-client-cert .* must be issued to {NAME}"):
        files("another").load()


def test_an_intermediate_ca_is_trusted_without_its_root_and_its_siblings(tmp_path: Path) -> None:
    root = issue(None, ["root"], is_ca=True)
    ours, sibling = (issue(root, [name], is_ca=True) for name in ("ours", "sibling"))
    ca, _ = ours.write(tmp_path, "ca")
    pair = issue(ours, [NAME], [x509.DNSName(NAME)]).write(tmp_path, NAME)
    PeerFiles(NAME, *pair, ca).load()
    server = ApiFiles(*pair, client_ca=ca, ca=ca, host=NAME).load().server
    _check_handshake(server, client_context(ca, *pair), "ours", "the node", NAME)

    stranger = issue(sibling, ["stranger"])
    with_chain = Pair(stranger.certificate + sibling.certificate + root.certificate, stranger.key)
    client = client_context(ca, *with_chain.write(tmp_path, "stranger"))
    with pytest.raises(ConfigError, match="would be refused"):
        _check_handshake(server, client, "the sibling's", "the node", NAME)


@pytest.mark.parametrize(
    ("name", "host", "matches"),
    [
        ("10.0.0.1", "10.0.0.1", True),
        ("10.0.0.1", "10.0.0.2", False),
        ("0:0:0:0:0:0:0:1", "::1", True),
        ("Etcd-1.example.org", "etcd-1.example.org.", True),
        ("*.etcd.svc", "etcd-0.etcd.svc", True),
        ("*.etcd.svc", "a.b.etcd.svc", False),
        ("*.etcd.svc", "etcd.svc", False),
        ("*.0.0.1", "10.0.0.1", False),
        ("", "", False),
    ],
)
def test_hosts_match_as_in_https(name: str, host: str, matches: bool) -> None:
    assert names_host((name,), host) is matches
    assert not names_host((name, "n9.raftkv"), host)


def test_a_certificate_with_a_name_is_not_replaced_by_one_with_only_a_host(
    certificates: Certificates,
) -> None:
    files = PeerFiles(NAME, *certificates.node(NAME), certificates.ca, "127.0.0.1")
    credentials = Credentials("peer", files)
    install_pair(files, certificates.for_host("127.0.0.1"))
    assert "does not contain the member's name" in str(poll_twice(credentials))
    assert not credentials.accepts_hosts
    assert Credentials("peer", files).accepts_hosts
