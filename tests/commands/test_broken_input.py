"""Broken input to a sync is rejected, or does a bounded amount of damage that the reported undo reverses."""

from __future__ import annotations

import base64
import gzip
import json
import re
import shlex
import shutil
import subprocess
from pathlib import Path
from random import Random

import pytest

from cluster.formats import EXPORT_FORMATS, IMPORT_FORMATS
from tests.cluster.commands import run_bytes, run_text
from tests.commands.imports import (
    CONFLICT,
    POINTER,
    SETTINGS,
    assert_in_sync,
    assert_rejected,
    client,
    export,
    load,
    shared_node,
    store,
    values,
)
from tests.commands.reverts import state
from tests.support.seeds import seeds
from tests.unit.cluster.commands.terminal import on_terminal

__all__ = ["client", "shared_node"]

PLACEHOLDERS = [
    POINTER,
    CONFLICT,
    "404: Not Found",
    '{"message":"Bad credentials"}',
    "<html>\n",
    "null",
    "\0" * 9,
]


def write_input(client, format: str) -> Path:
    if format in EXPORT_FORMATS:
        return export(format, f"in.{format}")

    def encoded(text: str) -> str:
        return base64.b64encode(text.encode()).decode()

    pairs = values(client).items()
    kvs = [{"key": encoded(key), "value": encoded(value)} for key, value in pairs]
    texts = {
        "toml": "".join(f'{key.replace("/", ".")} = "{value}"\n' for key, value in pairs),
        "consul": json.dumps([{"key": key, "flags": 0, "value": encoded(value)} for key, value in pairs]),
        "etcd": json.dumps({"header": {}, "kvs": kvs, "count": len(kvs)}),
    }
    (path := Path(f"in.{format}")).write_text(texts[format].replace("}, ", "},\n"))
    return path


def damage(path: Path, kind: str, random: Random) -> None:
    if path.is_dir():
        if kind in ("empty", "remove"):
            shutil.rmtree(folder := random.choice(sorted(each for each in path.iterdir() if each.is_dir())))
            if kind == "empty":
                folder.mkdir()
            return
        path = random.choice(sorted(each for each in path.rglob("*") if each.is_file()))
    text = path.read_text()
    lines = text.splitlines(keepends=True)
    start, end = sorted(random.sample(range(len(lines) + 1), 2))
    head, middle, tail = map("".join, (lines[:start], lines[start:end], lines[end:]))
    damaged = {
        "cut": text[: random.randrange(len(text))],
        "stop": head,
        "empty": head + re.sub("v[0-9]", "", middle) + tail,
        "remove": head + tail,
        "splice": head + random.choice(PLACEHOLDERS) + tail,
        "replace": random.choice(PLACEHOLDERS),
    }
    path.write_text(damaged[kind])


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(3))
@pytest.mark.parametrize("format", [*IMPORT_FORMATS, "dir"])
def test_the_recipe_rejects_damaged_input_or_bounds_and_undoes_it(client, format, seed) -> None:
    page = (Path(__file__).parents[2] / "docs/guide/import-export.md").read_text()
    options = re.search(r'kv import app.yaml (.*) "\$@"', page)[1].split()
    limit, random = int(options[options.index("--max-deletes") + 1]), Random(f"{format} {seed}")
    store(client, {f"{'a' if n < limit else 'b'}/k{n}": f"v{n % 3}" for n in range(2 * limit + 2)})
    before = state(client)
    for kind in ("intact", "cut", "stop", "empty", "remove", "splice", "replace"):
        shutil.rmtree("in.dir", ignore_errors=True)
        path, revision = write_input(client, format), client.revision()
        if kind != "intact":
            damage(path, kind, random)
        done = run_text("kv", "import", str(path), *options)
        if kind == "intact":
            assert done.stdout.startswith("written 0  deleted 0")
        if client.revision() != revision:
            assert (done.returncode, format == "ndjson") == (0, False), kind
            assert len(before.keys() - state(client).keys()) <= limit
            assert run_text(*shlex.split(done.stderr.splitlines()[-1])[1:]).returncode == 0
        assert state(client) == before, kind


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (POINTER, "LFS"),
        (POINTER.replace("\n", "\r\n"), "LFS"),
        ("\0GITCRYPT\0abc", "git-crypt"),
        (CONFLICT.replace("\n", "\r\n"), "conflict"),
        ("x\n" * (1 << 19) + CONFLICT, "conflict"),
    ],
    ids=range(5),
)
def test_a_placeholder_is_synced_only_once_it_is_stored(client, content, cause) -> None:
    (export("dir") / "mode").write_text(content)
    assert_rejected(client, cause, "--prune")
    assert_rejected(client, "--force")
    assert load("--force").returncode == 0
    assert_in_sync()
    assert run_text("kv", "import", str(export("dir", "again"))).returncode == 0


@pytest.mark.parametrize("content", [POINTER, CONFLICT], ids=["pointer", "conflict"])
@pytest.mark.parametrize("script", ["true", "git init; git add ."])
@pytest.mark.needs("git")
def test_a_directory_export_without_digests_is_restored_with_force(client, content, script) -> None:
    (export("dir") / "mode").write_text(content)
    subprocess.run(["sh", "-ec", script], check=True)
    client.delete("app/mode")
    assert_rejected(client, "file 'mode'")
    assert (load("--force").returncode, values(client)["mode"]) == (0, content)


@pytest.mark.parametrize(
    "content",
    ["Title\n=======\n", f"See:\n{POINTER}", f"```\n{CONFLICT}```\n", "<<<<<<< a\n===\n>>>>>>> b\n"],
)
def test_similar_text_is_imported(client, content) -> None:
    (export("dir") / "mode").write_text(content)
    assert (load("--prune").returncode, values(client)["mode"]) == (0, content)


@pytest.mark.parametrize(
    ("format", "text", "cause"),
    [
        ("properties", POINTER, "LFS"),
        ("env", f'mode="a\n{CONFLICT}"', "conflict"),
        ("toml", f'mode = """\n{CONFLICT}"""', "conflict"),
        ("csv", f'key,value\nmode,"a\n{CONFLICT}"', "conflict"),
    ],
)
def test_a_broken_document_is_rejected(client, format, text, cause) -> None:
    Path("in").write_text(text)
    assert_rejected(client, cause, "--format", format, "--prune")
    assert_rejected(client, cause, "--format", format)


@pytest.mark.parametrize("format", ["env", "csv", "yaml"])
def test_an_exported_conflict_is_imported(client, format) -> None:
    client.put("app/mode", f"\n{CONFLICT}")
    run_text("kv", "import", str(export(format)), *["--force"] * (format != "yaml"))
    assert client.get("mode").value.decode() == f"\n{CONFLICT}"
    assert_in_sync()


@pytest.mark.parametrize("option", ["--prune", "--partial"])
@pytest.mark.parametrize("format", ["env", "csv"])
def test_a_conflict_within_a_value_of_an_export_is_rejected(client, format, option) -> None:
    client.put("app/mode", "first\nsecond\nthird")
    file = export(format)
    file.write_text(file.read_text().replace("second\n", CONFLICT))
    assert_rejected(client, "conflict", option)


@pytest.mark.parametrize(
    "title", ["Settings,", "Settings, production", "Exported by,ops", "Owner,ops\n,", "Settings,prod,2026"]
)
def test_a_csv_title_is_skipped_unless_it_names_a_key(client, title) -> None:
    Path("in").write_text("\n".join([title, "key,value", *map(",".join, SETTINGS.items())]))
    assert_in_sync()
    client.put(f"app/{title.partition(',')[0]}", "")
    assert_rejected(client, "above the CSV header", "--prune")


def test_an_empty_directory_is_an_error_if_it_is_a_submodule(client) -> None:
    (export("dir") / "unused").mkdir()
    assert_in_sync()
    for file in Path("in/db").iterdir():
        file.unlink()
    Path(".gitmodules").write_text('[submodule "db"]\n\tpath = in/db\n')
    assert_rejected(client, "'db' is a Git submodule", "--prune")
    Path(".gitmodules").unlink()
    assert_rejected(client, "'db' is empty", "--prune")
    assert (load("--prune", "--force").returncode, values(client)) == (0, {"mode": "fast"})


@pytest.mark.needs("git")
@pytest.mark.parametrize(
    ("script", "cause"),
    [
        ("git update-index --skip-worktree in/mode; rm in/mode", "sparse checkout"),
        (f"git rm -rf in/db; git update-index --add --cacheinfo 160000,{'1' * 40},in/db", "submodule"),
        (
            f"echo >in/mode; printf '100644 {'1' * 40} 2\\tin/mode\\n' | git update-index --index-info",
            "conflict",
        ),
        ("ln -sf db/host in/mode; git add .; rm in/mode; git -c core.symlinks=false checkout in", "symbolic"),
    ],
)
def test_the_git_index_reveals_a_broken_checkout(client, script, cause) -> None:
    export("dir")
    subprocess.run(["sh", "-ec", "git init; git add ."], check=True)
    assert_in_sync()
    subprocess.run(["sh", "-ec", script], check=True)
    assert_rejected(client, cause, "--prune")


@pytest.mark.parametrize("options", [(), ("--no-end",)])
def test_the_output_of_a_failed_export_is_rejected(client, options) -> None:
    client.put("app/large", bytes(5000))
    Path("in").write_bytes(run_bytes("kv", "export", "--prefix=app/", "--strip-prefix", *options).stdout)
    assert_rejected(client, "the export failed", "--prune")


def test_an_export_that_announces_its_end_must_have_one(client) -> None:
    first = export("ndjson").read_text().splitlines(keepends=True)[0]
    for data in (
        first.encode(),
        gzip.compress(first.encode()),
        json.dumps(json.loads(first), indent=1).encode(),
    ):
        Path("in").write_bytes(data)
        assert_rejected(client, "truncated", "--prune")
        assert_rejected(client, "truncated")
    Path("in").write_text(first + '{"_end":true}\n')
    assert (load("--prune").returncode, values(client)) == (0, {"db/host": "db"})


def test_the_comment_of_an_env_export_applies_only_to_its_own_variable(client) -> None:
    text = export("env").read_text()
    lines = text.splitlines(keepends=True)
    for edited in (sorted(lines), lines[::-1], text.replace("DB_PORT", "# note\nDB_PORT")):
        Path("in").write_text("".join(edited))
        assert_in_sync("--format=env")
    Path("in").write_text(re.sub("DB_PORT.*\n", "", text))
    assert_rejected(client, "remove the comment", "--prune")
    assert_rejected(client, "remove the comment")
    Path("in").write_text(text.replace("DB_PORT", "new=1\nDB_PORT"))
    assert (load("--prune").returncode, values(client)) == (0, SETTINGS | {"new": "1"})


def test_a_leftover_comment_does_not_apply_to_a_similar_variable(client) -> None:
    file = export("env")
    file.write_text(re.sub("DB_HOST.*", "REDIS_HOST=cache", file.read_text()))
    assert_rejected(client, "remove the comment", "--prune")
    assert_rejected(client, "remove the comment")


def test_max_deletes_is_exact_and_ignores_leased_keys(client) -> None:
    client.put("app/session", "", ttl_s=1000)
    Path("in").write_text("mode: slow")
    for options in ("--max-deletes=1 --prune", "--max-deletes=0 --prune --dry-run", "--max-deletes=2"):
        assert_rejected(client, "--max-deletes", *options.split())
    assert load("--prune", "--max-deletes=2").stdout.startswith("written 1  deleted 2")


def test_replacing_every_key_is_suspicious(client) -> None:
    Path("in").write_text("404: Not Found")
    assert_rejected(client, "keeps none", "--prune", "--yes")
    asked = on_terminal(lambda: run_bytes("kv", "import", "in", "--prefix=app/", "--prune", stdin=b"n\n"))
    assert (b"keeps none" in asked.stderr, values(client)) == (True, SETTINGS)
    assert (load("--prune", "--force").returncode, values(client)) == (0, {"404": "Not Found"})
    assert load("--prune", "--prefix=new/").returncode == 0


def test_deleting_a_queue_is_suspicious_even_if_it_is_drained(client) -> None:
    export("yaml")
    store(client, {"ci/jobs/build": "x", "page/last": "9"})
    assert load("--prune").returncode == 0
    for _ in range(2):
        client.queue("app/mail").put("letter")
    assert_rejected(client, "app/mail/jobs/", "--prune")
    client.delete_prefix("app/mail/jobs/")
    assert_rejected(client, "a queue", "--prune")


@pytest.mark.parametrize(("key", "code", "mode"), [("app/db/host", 4, "fast"), ("app/other", 0, "slow")])
def test_a_plan_is_checked_again_after_the_prompt(client, monkeypatch, key, code, mode) -> None:
    Path("in").write_text(json.dumps(SETTINGS | {"mode": "slow"}))
    monkeypatch.setattr("cluster.commands.keys.reverting.confirm", lambda *_, yes: client.put(key, "theirs"))
    assert (
        on_terminal(run_text, "kv", "import", "in", "--prefix=app/", "--prune").returncode,
        values(client)["mode"],
    ) == (code, mode)


@pytest.mark.parametrize("value", ["Summer2027!", "#ff0000", "one\ntwo"])
def test_a_properties_export_is_recognized_without_its_name(client, value) -> None:
    client.put("app/a", value)
    export("properties")
    assert (load("--prefix=copy/").returncode, client.get("copy/a").value) == (0, value.encode())


def test_the_escapes_of_java_are_not_taken_for_a_part_of_the_value(client) -> None:
    Path("in").write_text("password=Summer2027\\!\n")
    assert_rejected(client, "--format properties")
