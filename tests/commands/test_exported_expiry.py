"""A key that is exported and imported keeps its expiry, unless the user asks for a permanent one."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.cluster.commands import run_bytes, run_text
from tests.commands.imports import SETTINGS, assert_rejected, client, export, load, shared_node, values

__all__ = ["client", "shared_node"]

TTL_S = 1000


def expires(client, key: str) -> bool:
    lease = client.get_item(key).lease
    assert lease is None or TTL_S / 2 < client.lease(lease)["expires_in_ms"] / 1000 <= TTL_S + 1
    return lease is not None


def export_with(*options: str):
    return run_text("kv", "export", "--prefix=app/", "--strip-prefix", "--file=in", *options)


@pytest.mark.parametrize("mode", ["--partial", "--no-partial"])
@pytest.mark.parametrize("format", ["ndjson", "dir"])
def test_an_import_applies_the_remaining_time(client, format, mode) -> None:
    client.put("app/session", "x", ttl_s=TTL_S)
    client.put("app/service", "x", lease=client.grant_lease(TTL_S))
    export(format)
    done = load("--prefix=copy/", mode)
    assert (done.returncode, "expire" in done.stderr) == (0, False)
    assert [expires(client, f"copy/{key}") for key in ("session", "service", "mode")] == [True, True, False]
    assert (load("--prefix=kept/", "--no-ttl").returncode, expires(client, "kept/session")) == (0, False)
    assert (load("--prefix=synced/", "--prune").returncode, client.get("synced/mode").value) == (0, b"fast")
    assert len(list(client.list("synced/"))) == len(SETTINGS)


def test_a_dry_run_counts_a_new_expiry_as_a_change(client) -> None:
    client.put("app/session", "x", ttl_s=TTL_S)
    export("ndjson")
    client.put("app/session", "x")
    assert load("--dry-run", "--exit-code").returncode == 4
    assert (load().returncode, expires(client, "app/session")) == (0, True)
    assert load("--dry-run", "--exit-code").returncode == 0


@pytest.mark.parametrize("mode", ["--partial", "--no-partial"])
@pytest.mark.parametrize("format", ["ndjson", "dir"])
def test_an_import_leaves_a_key_on_its_granted_lease(client, format, mode) -> None:
    first, second = client.grant_lease(TTL_S), client.grant_lease(TTL_S)
    names = ("same", "changed", "restarted", "deleted", "cached")
    for name in names:
        client.put(f"app/{name}", "old", lease=first)
    export(format)
    client.put("app/changed", "new", lease=first)
    client.put("app/restarted", "new", lease=second)
    client.delete("app/deleted")
    client.put("app/cached", "new", ttl_s=10 * TTL_S)
    assert load(mode).returncode == 0
    items = [client.get_item(f"app/{name}") for name in names]
    assert {each.value for each in items} == {b"old"}
    assert [each.lease for each in items[:3]] == [first, first, second]
    assert not {each.lease for each in items[3:]} & {first, second}
    assert (expires(client, "app/deleted"), expires(client, "app/cached")) == (True, True)


def test_a_ttl_in_a_line_that_is_not_exported_replaces_the_lease(client) -> None:
    client.put("app/service", "x", lease=(lease := client.grant_lease(TTL_S)))
    Path("in").write_text(json.dumps({"key": "service", "value": "y", "ttl": f"{TTL_S}s"}) + "\n")
    assert (load().returncode, expires(client, "app/service")) == (0, True)
    assert client.get_item("app/service").lease != lease


def test_a_large_value_keeps_its_expiry(client) -> None:
    client.put("app/large", bytes(2 << 20), ttl_s=TTL_S)
    export("dir")
    assert (load("--dry-run").returncode, load("--prefix=copy/").returncode) == (0, 0)
    assert expires(client, "copy/large")


@pytest.mark.parametrize("format", ["json", "yaml", "env", "properties", "csv", "ndjson", "dir"])
def test_an_export_drops_an_expiry_only_on_request(client, format) -> None:
    client.put("app/session", "x", ttl_s=TTL_S)
    if format not in ("ndjson", "dir"):
        done = export_with("--format", format)
        assert (done.returncode, "--no-ttl" in done.stderr, Path("in").exists()) == (2, True, False)
    assert export_with("--format", format, "--no-ttl").returncode == 0
    assert (load().returncode, expires(client, "app/session")) == (0, False)


def test_a_past_revision_is_exported_with_the_time_that_its_keys_have_left(client) -> None:
    for key in ("same", "renewed", "gone"):
        revision = client.put(f"app/{key}", "old", ttl_s=TTL_S).revision
    client.put("app/renewed", "new", ttl_s=TTL_S)
    client.put("copy/gone", "other")
    client.delete("app/gone")
    assert export_with(f"--revision={revision}").returncode == 0
    done = load("--prefix=copy/")
    assert (done.returncode, "skipped 1 key that had already expired" in done.stderr) == (0, True)
    assert [expires(client, f"copy/{key}") for key in ("same", "renewed", "gone")] == [True, True, False]
    assert (load("--no-ttl").returncode, values(client)["gone"]) == (0, "old")


def test_an_older_export_is_imported_whole(client) -> None:
    client.put("app/session", "x", ttl_s=TTL_S)
    export_with("--no-end")
    Path("in").write_text(re.sub(',"expires_in_ms":[0-9]+', "", Path("in").read_text()))
    assert (load().returncode, expires(client, "app/session")) == (0, False)


@pytest.mark.parametrize(
    "document",
    [
        {"header": {}, "kvs": [{"key": "YQ==", "value": "MQ==", "mod_revision": 2, "lease": 7}]},
        [{"Key": "a", "Flags": 0, "Value": "MQ==", "Session": "adf4238a"}],
    ],
    ids=["etcd", "Consul"],
)
def test_a_temporary_key_of_another_store_becomes_permanent_only_on_request(client, document) -> None:
    Path("in").write_text(json.dumps(document))
    assert_rejected(client, "--no-ttl")
    assert_rejected(client, "--no-ttl", "--force")
    assert (load("--no-ttl").returncode, values(client)["a"]) == (0, "1")


@pytest.mark.parametrize("source", ["ndjson", "dir", "pipe"])
@pytest.mark.parametrize("mode", [[], ["--partial"]])
def test_a_job_is_imported_after_its_delay(client, source, mode) -> None:
    queue = client.queue("app")
    queue.put("now")
    queue.put("later", delay_s=TTL_S)
    path = export("dir" if source == "dir" else "ndjson")
    name, stdin = ("-", path.read_bytes()) if source == "pipe" else ("in", b"")
    assert run_bytes("kv", "import", name, "--prefix=copy/", *mode, stdin=stdin).returncode == 0
    delay, job = (client.get_item(f"copy/{folder}/{2:012}") for folder in ("taken", "jobs"))
    assert delay.create_revision < job.create_revision
    assert [job.state for job in client.queue("copy").jobs()] == ["ready", "delayed"]


def test_a_job_that_frees_space_follows_its_delay_too(client) -> None:
    client.queue("app").put("x" * 1500, delay_s=TTL_S)
    client.put(f"tight/jobs/{1:012}", "x" * 1500, content_type="text/plain; a=" + "b" * 50)
    export("ndjson")
    client.set_prefix_quota("tight/", bytes_max=2000)
    assert load("--prefix=tight/", "--no-partial").returncode == 0
    delay, job = (client.get_item(f"tight/{folder}/{1:012}") for folder in ("taken", "jobs"))
    assert delay.mod_revision < job.mod_revision


def test_a_job_is_not_imported_if_its_delay_is_rejected(client) -> None:
    client.queue("app").put("later", delay_s=TTL_S)
    export("ndjson")
    limits = {limit["name"]: limit["value"] for limit in client.limits()["limits"]}
    queue = "q" * (limits["key_bytes_max"] - len(f"/jobs/{1:012}"))  # The delay's key is one byte longer.
    done = load(f"--prefix={queue}/")
    assert (done.returncode, list(client.list(f"{queue}/jobs/"))) == (2, [])


def test_lines_that_are_not_exported_keep_their_order(client) -> None:
    first, second = (f"q/jobs/{number:012}" for number in (1, 2))
    lines = [
        {"key": first, "value": "streamed"},
        {"key": "marker", "value": ""},
        {"key": second, "value": "exported", "content_type": "text/plain", "mod_revision": 5},
        {"key": second, "op": "delete"},
    ]
    assert run_bytes("kv", "import", "-", stdin="\n".join(map(json.dumps, lines)).encode()).returncode == 0
    assert [item.key for item in client.list("q/")] == [first]
    assert client.get_item(first).mod_revision < client.get_item("marker").mod_revision


def save_listing(line: str) -> None:
    """`items` stands for those of `GET /v1/kv`, which are an array without any times."""
    text = run_text("kv", *line.replace("items", "list app/").split(), "-o", "json").stdout
    if line == "items":
        items = [json.loads(each) for each in text.splitlines()]
        text = json.dumps([{name: each[name] for name in each if name != "expires_in_ms"} for each in items])
    Path("in").write_text(text)


@pytest.mark.parametrize("line", ["list app/", "get --prefix app/", "get --stale app/session", "items"])
def test_a_listed_key_becomes_permanent_only_on_request(client, line) -> None:
    client.put("app/session", "x", ttl_s=TTL_S)
    save_listing(line)
    assert_rejected(client, "--no-ttl")
    assert (load("--no-ttl").returncode, expires(client, "app/app/session")) == (0, False)


@pytest.mark.parametrize("line", ["list app/", "items"])
def test_a_listing_is_imported_with_claims_but_not_with_delays(client, line) -> None:
    with client.lock("app/lock"):
        save_listing(line)
    assert (load("--prefix=copy/").returncode, len(list(client.list("copy/")))) == (0, len(SETTINGS))
    client.queue("app/mail").put("later", delay_s=TTL_S)
    save_listing(line)
    assert_rejected(client, "delays a job", "--no-ttl")
