"""Each test makes a request to a real node fail, does what the error says, and checks that this helps."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from raftkv.client import ClientError, SyncClient
from tests.cluster.advice import Operator, operating
from tests.support.volumes import Volume
from tests.support.waiting import wait_until

advice = pytest.mark.advice
pytestmark = pytest.mark.soak


@pytest.fixture(scope="module")
def operator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    with operating(tmp_path_factory.mktemp("requests"), auth=True) as operator:
        yield operator
        operator.finds_all_well()


@pytest.fixture
def admin(operator: Operator) -> Iterator[SyncClient]:
    with operator.client() as client:
        yield client


def client_with(operator: Operator, token: str, timeout_s: float = 60) -> SyncClient:
    return SyncClient(operator.cluster.api_urls(), token=token, timeout_s=timeout_s)


@advice("idempotency_mismatch")
def test_a_new_idempotency_key_is_used(admin: SyncClient) -> None:
    admin.put("once", b"1", idempotency_key="first")
    with pytest.raises(ClientError, match="idempotency_mismatch"):
        admin.put("once", b"2", idempotency_key="first")
    admin.put("once", b"2", idempotency_key="second")
    assert admin.get("once").value == b"2"


@advice("idempotency_expired")
def test_a_key_is_read_before_it_is_written_again(admin: SyncClient) -> None:
    admin.put("early", b"1", idempotency_key="0123456789abcdef/1")
    admin.put("late", b"", idempotency_key="0123456789abcdef/5000")
    with pytest.raises(ClientError, match="read before writing again"):
        admin.put("early", b"1", idempotency_key="0123456789abcdef/1")
    assert admin.get("early").value == b"1"
    admin.put("early", b"2", idempotency_key="0123456789abcdef/5001")


@advice("forbidden", "unauthenticated")
def test_a_token_gets_the_rights_that_the_error_names(operator: Operator, admin: SyncClient) -> None:
    reader = admin.create_token("reader", [("read", "")])
    with client_with(operator, reader["token"]) as client:
        with pytest.raises(ClientError, match="needs the role operator"):
            client.create_snapshot()
        admin.revoke_token(reader["id"])
        with pytest.raises(ClientError, match="unauthenticated"):
            client.get("kept/0")
    with client_with(operator, admin.create_token("operator", ["operator"])["token"]) as client:
        assert client.create_snapshot()["id"]


@advice("rate_limited")
def test_a_limited_token_waits(operator: Operator, admin: SyncClient) -> None:
    token = admin.create_token("slow", [("write", "slow/")], rate=1)["token"]
    with client_with(operator, token) as client:
        with pytest.raises(ClientError, match=r"rate_limited.*try again in"):
            [client.put("slow/key", b"", timeout_s=0.9) for _ in range(1000)]
        client.put("slow/key", b"after Retry-After")


@advice("last_admin")
def test_another_administrator_is_created_first(tmp_path: Path) -> None:
    with operating(tmp_path, auth=True) as operator, operator.client() as first:
        [own] = first.tokens()
        with pytest.raises(ClientError, match="First create another one"):
            first.revoke_token(own["id"])
        second = first.create_token("second", [("admin", "")])["token"]
        operator.cluster.token_path.write_text(second)
        with operator.client() as client:
            client.revoke_token(own["id"])
        operator.finds_all_well()


@advice("too_many_tokens")
def test_tokens_are_revoked(tmp_path: Path) -> None:
    with operating(tmp_path, auth=True) as operator, operator.client() as admin:
        first = admin.create_token("first", [("read", "")])
        with pytest.raises(ClientError, match=r"too_many_tokens.*revoke"):
            [admin.create_token(f"reader{number}", [("read", "")]) for number in range(1000)]
        admin.revoke_token(first["id"])
        admin.create_token("last", [("read", "")])
        operator.finds_all_well()


@pytest.mark.needs("mounts")
@advice("not_audited")
def test_the_audit_file_is_repaired(tmp_path: Path) -> None:
    def is_refused() -> bool:
        try:
            client.put("audited", b"", timeout_s=2)
        except ClientError as error:
            return "not_audited" in str(error)
        return False

    with closing(Volume(tmp_path / "logs", 1)) as volume:
        flags = ("--audit-file", volume.path / "audit.log", "--audit", "writes", "--audit-required")
        with operating(tmp_path, *flags, auth=True) as operator, operator.client() as client:
            volume.fill()
            wait_until(is_refused)
            volume.delete_foreign_files()
            operator.finds_all_well()


@advice("transfer_failed")
def test_the_successor_is_started(tmp_path: Path) -> None:
    with operating(tmp_path, nodes=3) as operator, operator.client("n1", "n2") as client:
        operator.cluster.stop("n3")
        with pytest.raises(ClientError, match="transfer_failed"):
            client.transfer_leadership("n3", timeout_s=5)
        wait_until(lambda: not client.cluster()["members"][2]["reachable"])
        operator.cluster.start("n3")
        operator.finds_all_well()
        assert client.transfer_leadership("n3")["leader"] == "n3"
