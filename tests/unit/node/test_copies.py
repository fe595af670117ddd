"""A copy starts anywhere but at its original's addresses."""

import pytest

from raftkv.errors import ConfigError
from raftkv.model import Member
from raftkv.node import copies
from raftkv.node.copies import FILE, Original, mark_as_copy, reject_address_of_original

OLD = Member("n1", "kv1:8401", "https://kv1:8400")
BESIDE = Member("n1", "kv1:8501", "https://kv1:8500")


@pytest.fixture
def hosts(monkeypatch):
    """The names that exist, with their addresses."""
    known = {}

    def lookup(host):
        if host not in known:
            raise OSError("no such host")
        return [{"host": known[host]}]

    monkeypatch.setattr(copies, "lookup", lookup)
    return known


@pytest.fixture
def copy(tmp_path, hosts):
    mark_as_copy(tmp_path, Original("a" * 32, (Member("unstarted-5", "kv2:8401", ""), OLD)))
    return tmp_path


@pytest.mark.parametrize(
    ("own", "listeners"),
    [
        (Member("x", "KV1:8401", BESIDE.client_url), []),
        (Member("x", BESIDE.peer, "http://kv1:8400"), []),
        (BESIDE, [("0.0.0.0", 8400)]),
        (BESIDE, [("kv1", 8401)]),
    ],
)
def test_a_copy_refuses_an_address_of_its_original_until_its_file_is_deleted(copy, own, listeners):
    with pytest.raises(ConfigError, match=f"take this node for n1 .* delete {copy / FILE}"):
        reject_address_of_original(copy, own, listeners)
    (copy / FILE).unlink()
    reject_address_of_original(copy, own, listeners)


def test_a_copy_starts_on_other_ports_or_another_machine(copy):
    reject_address_of_original(copy, BESIDE, [("0.0.0.0", 8500), ("::", 8501)])
    reject_address_of_original(copy, Member("n1", "test:8401", "https://test:8400"), [("0.0.0.0", 8400)])


@pytest.mark.parametrize("listener", ["alias", "0.0.0.0", "::"])
def test_a_copy_knows_its_originals_address_under_another_name(copy, hosts, listener):
    own = Member("n1", "test:8401", "https://test:8400")
    hosts.update(kv1="192.0.2.1", alias="127.0.0.1")
    reject_address_of_original(copy, own, [(listener, 8400)])
    hosts.update(kv1="127.0.0.1")
    reject_address_of_original(copy, own, [(listener, 8500)])
    with pytest.raises(ConfigError, match="take this node for n1"):
        reject_address_of_original(copy, own, [(listener, 8400)])


@pytest.mark.parametrize("content", [b"", b"\xff", b"{}", b"[" * 5000], ids=range(4))
def test_a_damaged_file_is_not_guessed(copy, content):
    (copy / FILE).write_bytes(content)
    with pytest.raises(ConfigError, match="can't be read"):
        reject_address_of_original(copy, BESIDE, [])
