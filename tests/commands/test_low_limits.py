"""Commands work on a node whose limits are far below the defaults."""

import shlex

import pytest
from click.testing import CliRunner

from cluster.cli import cli


@pytest.fixture
def raftkv_settings() -> dict:
    counts = ("list_items_max", "delete_keys_max", "transaction_operations_max", "batch_in_flight_max")
    times = {"timeout_seconds": 1, "timeout_seconds_max": 1}
    return {**dict.fromkeys(counts, 1), **times, "list_bytes_max": 1024, "content_type_bytes_max": 32}


@pytest.mark.slow
def test_keys_can_be_imported_listed_edited_and_deleted(raftkv_node, monkeypatch) -> None:
    def run(line: str, stdin: str | None = None) -> str:
        words = ["--endpoints", raftkv_node.url, *shlex.split(line)]
        result = CliRunner().invoke(cli, words, input=stdin)
        assert result.exit_code == 0, (line, result.output)
        return result.stdout

    run("kv import - --format yaml --prefix app/", f"a.io/b: [no, 0644]\nlong: {'x' * 2000}\nzone: east\n")
    for line in ("kv list app/", "kv get --prefix app/", "kv tree", "kv export --format yaml"):
        assert "zone" in run(line)
    monkeypatch.setenv("VISUAL", "sh -c 'echo edited > \"$0\"'")
    run("kv edit app/long")
    assert "xxx" in run("kv history app/long")
    assert "app/" in run("usage")
    run("lock jobs -- true")
    run("kv del --prefix app/ --yes")
    assert list(raftkv_node.client.list()) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "left"), [({}, 0), ({"once": True}, 2), ({"limit": 1}, 2), ({"idempotency_key": "mine"}, 2)]
)
def test_a_prefix_is_deleted_whole_unless_one_request_is_asked_for(raftkv_node, options, left: int) -> None:
    client = raftkv_node.client
    for key in ("app/a", "app/b", "app/c", "apple"):
        client.put(key, "")
    done = client.delete_prefix("app/", **options)
    assert (done.deleted, done.more, done.revision) == (3 - left, left > 0, client.revision())
    assert len(list(client.list())) == left + 1
