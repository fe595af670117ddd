"""Tests for the output, errors and exit codes of `raftkv backup export|diff|changes|revert`.

`tests/cluster/test_small_restores.py` covers what they write to a cluster.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from cluster.commands.backups.revert import revert
from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.kv.command import encode, encode_entry
from raftkv.kv.operations import Put
from raftkv.kv.operations.history import Adopt
from tests.unit.backup.reading.clusters import add_cluster
from tests.unit.backup_samples import CLUSTER, TERM, Source, log_time_ms
from tests.unit.cluster.commands.running import node, run, run_against
from tests.unit.fake_node import Reply


@pytest.fixture
def source(tmp_path: Path) -> Source:
    source = Source(tmp_path / "source", bucket=DirectoryBucket(tmp_path / "store"))
    source.archive(25)
    return source


@pytest.fixture
def url(tmp_path: Path, source: Source) -> str:
    return (tmp_path / "store").as_uri()


def test_an_export_contains_the_historical_keys(source: Source, url: str, tmp_path: Path) -> None:
    file = tmp_path / "out.ndjson"
    result = run(
        "backup", "export", "--prefix", "key/", "--to-index", "9", "--from", url, "--file", str(file)
    )
    assert result.exit_code == 0, result.stderr
    *items, end = map(json.loads, file.read_bytes().splitlines())
    assert (end["count"], end["revision"]) == (len(items), source.machine(9).revision)
    expected = source.machine(9).scan(b"key/", b"key0", 1000)
    assert [(item["key"], item["mod_revision"]) for item in items] == [
        (item.key.decode(), item.mod_revision) for item in expected
    ]


def test_the_name_of_an_export_chooses_its_format(url: str, tmp_path: Path) -> None:
    words = ("backup", "export", "last", "--to-index", "9", "--from", url, "--file")
    assert run(*words, str(tmp_path / "a.json")).exit_code == 2
    assert run(*words, str(tmp_path / ".envrc")).exit_code == 0
    assert (tmp_path / ".envrc").read_text().splitlines()[-1] == "last='9'"


def test_a_diff_is_printed_as_a_table_or_as_json_lines(url: str) -> None:
    words = ("backup", "diff", "last", "--from", "index:9", "--to", "index:12", "--store", url)
    assert run(*words).stdout == "change\tkey\told\tnew\nchanged\tlast\t9\t12\n"
    document = json.loads(run(*words, "-o", "json").stdout)
    assert (document["change"], document["key"]) == ("changed", "last")
    assert (document["old"]["value"], document["new"]["value"]) == ("9", "12")


def test_a_diff_truncates_values_unless_told_otherwise(tmp_path: Path) -> None:
    old, new = "x" * 100 + "old", "x" * 100 + "new"
    source = Source(tmp_path / "source", bucket=DirectoryBucket(tmp_path / "store"))
    for index, value in ((9, old), (10, new)):
        put = encode(Put(b"long", value.encode()))
        source.log[index] = (TERM, b"\0" + encode_entry(log_time_ms(index), [put]))
    source.archive(10)
    words = ("backup", "diff", "--from", "index:9", "--store", (tmp_path / "store").as_uri())

    assert run(*words).stdout.splitlines()[1:] == [f"changed\tlong\t{old}\t{new}"]


def test_a_search_prints_the_command_that_undoes_the_change(source: Source, url: str) -> None:
    revision = source.machine(12).revision
    result = run("backup", "changes", "last", "--to-index", "12", "--from", url)
    assert result.stdout.splitlines()[1].split("\t")[0] == str(revision)
    assert f"raftkv backup revert last --to-revision {revision - 1} --from {url}" in result.stdout
    several = run("backup", "changes", "last", "--count", "9", "--from", url, "-o", "json")
    revisions = [json.loads(line)["revision"] for line in several.stdout.splitlines()]
    assert len(revisions) == 9
    assert revisions == sorted(revisions, reverse=True)


def test_list_shows_snapshot_sizes_and_damage(source: Source, url: str) -> None:
    names = [source.publish(index).id for index in (8, 14)]
    run("backup", "pin", names[0], "--reason", "before the move", "--from", url)
    result = run("backup", "list", "--from", url).stdout
    sizes = json.loads(run("backup", "status", "--from", url, "-o", "json").stdout)["bytes_of"]
    assert f"{names[0]}\t{sizes[names[0]]}\tpinned: before the move\n" in result
    assert f"{names[1]}\t{sizes[names[1]]}\t\n" in result
    assert all(sizes.values())


def test_a_leftover_variable_does_not_choose_the_backup_for_the_default_cluster(url, monkeypatch) -> None:
    """The reverts that other commands suggest have `--yes`, and no `--from`."""
    monkeypatch.setenv("RAFTKV_SNAPSHOTS", url)
    monkeypatch.delenv("RAFTKV_ENDPOINTS", raising=False)
    (endpoints,) = (each for each in revert.params if each.name == "endpoints")
    with node(Reply(200, b'{"cluster_id": "other", "items": [], "next_cursor": null}')) as fake:
        monkeypatch.setattr(endpoints, "default", fake.url)
        result = run("backup", "revert", "last", "--to-index", "9", "--yes", "--timeout", "5")
    assert {request.method for request in fake.requests} == {"GET"}
    assert (result.exit_code, "unset the variable" in result.stderr) == (2, True), result.stderr


def test_a_script_cannot_write_a_backup_into_another_cluster(url: str) -> None:
    """The script may have the address of the wrong cluster."""
    empty = Reply(200, b'{"items": [], "next_cursor": null}')
    with node(Reply(200, b'{"cluster_id": "other"}'), empty) as fake:
        result = run_against(fake, "backup", "revert", "last", "--to-index", "9", "--from", url)
    assert (result.exit_code, "belongs to another cluster" in result.stderr) == (2, True), result.stderr
    assert {request.method for request in fake.requests} == {"GET"}


@pytest.mark.parametrize(
    ("words", "exit_code", "expected"),
    [
        ("export --to-index 99 --from URL", 1, "Restorable: --to-index 25"),
        ("diff --from index:99 --store URL", 1, "Restorable: index:25"),
        ("diff --from URL", 2, "--store to specify the backup store"),
        ("diff --from yesterday --store URL", 2, "neither ISO 8601"),
        ("export last --prefix key/ --from URL", 2, "either a KEY or a --prefix"),
        ("revert --to-index 9 --from URL", 2, "one of KEY, --prefix and --all"),
        ("revert last --all --to-index 9 --from URL", 2, "one of KEY, --prefix and --all"),
        ("revert last --from URL", 2, "specify a restore point"),
        ("export nothing --from URL", 3, "nothing did not exist"),
        ("changes nothing --from URL", 3, "the whole log was searched"),
        ("changes --deletes --from URL", 3, "the whole log was searched"),
        ("pin latest --reason= --from URL", 2, "--reason is empty"),
        ("export --from URL/nowhere", 3, "no snapshot and no log"),
    ],
)
def test_each_error_has_an_exit_code_and_a_message(
    url: str, words: str, exit_code: int, expected: str
) -> None:
    result = run("backup", *words.replace("URL", url).split())
    assert (result.exit_code, expected in result.stderr) == (exit_code, True), result.stderr


@pytest.mark.parametrize(
    "words",
    [
        "export --to-revision 40 --from URL",
        "changes --to-revision 40 --from URL",
        "revert last --to-revision 40 --yes --from URL",
        "diff --from revision:40 --store URL",
        "drill --to-revision 40 --from URL --copy",
        "restore --to-revision 40 --from URL --data-dir DIR --copy",
    ],
)
def test_a_revision_that_a_restore_skipped_names_its_cluster(source, url, tmp_path, words):
    successor = "b" * 32
    restored = Source(tmp_path / "restored", bucket=source.bucket, cluster=successor)
    adoptions = map(encode, (Adopt(CLUSTER, point=0), Adopt(successor, point=7)))
    restored.log[9] = (TERM, b"\0" + encode_entry(log_time_ms(9), adoptions))
    restored.archive(12)
    add_cluster(restored, successor, 12, CLUSTER)
    words = words.replace("URL", url).replace("DIR", str(tmp_path / "new"))

    result = run("backup", *words.split(), "--cluster", successor)

    assert result.exit_code == 1
    assert "never had revision 40" in result.stderr
    assert f"pass --cluster {CLUSTER}" in result.stderr
    for edge in (restored.machine(8).revision, 7000):
        assert restored.recover(cluster=successor, to_revision=edge).machine.revision == edge


def test_a_revert_exits_with_5_if_no_node_responds(url: str) -> None:
    """The message depends on whether the deadline left time for an attempt."""
    nowhere = ("--endpoints", "http://127.0.0.1:1", "--timeout", "0.1")
    result = run("backup", "revert", "last", "--to-index", "9", "--from", url, *nowhere)
    assert result.exit_code == 5, result.stderr


@pytest.mark.parametrize(("cluster", "exit_code"), [(CLUSTER, 0), ("c" * 32, 5)])
def test_another_clusters_store_at_the_same_path_is_rejected(url, cluster, exit_code):
    status = {"name": "n1", "cluster_id": cluster, "archive": {"store": url}, "log_archive": {"index": 9}}
    with node(Reply(200, json.dumps(status).encode())) as fake:
        assert run_against(fake, "backup", "status").exit_code == exit_code
