"""Input that looks incomplete or damaged is rejected, unless `--force` accepts it."""

from __future__ import annotations

import json
import re
import secrets
import subprocess
import sys
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from raftkv.embedded import Node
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
    values,
)
from tests.commands.reverts import state

__all__ = ["client", "shared_node"]

TEMPLATE = "<<<<<<< SEARCH\nold\n=======\nnew\n>>>>>>> REPLACE\n"


def shell(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True)


def edit(file: Path, pattern: str, replacement: str) -> None:
    file.write_text(re.sub(pattern, replacement, file.read_text()))


@pytest.mark.needs("git")
@pytest.mark.parametrize(
    ("format", "script", "cause"),
    [
        ("csv", "(tail -n 1 in; head -n 4 in) >sorted; mv sorted in", "above the CSV header"),
        ("dir", "rm in/z/key; echo 'path = in/z' >.gitmodules", "submodule"),
        ("dir", "git init; git add .; git update-index --skip-worktree in/z/key; rm -r in/z", "sparse"),
        ("dir", "rm in/z/key; mkfifo in/z/key", "not a regular file"),
    ],
)
def test_incomplete_input_is_rejected_if_it_would_delete_a_key(client, format, script, cause) -> None:
    client.put("app/z/key", "x")
    export(format)
    shell(script)
    assert_rejected(client, cause, "--prune")
    assert_rejected(client, "--force", "--prune", "--dry-run")
    assert (load("--prune", "--force").returncode, values(client)) == (0, SETTINGS)
    for options in ((), ("--prune",)):
        if cause in ("sparse", "not a regular file"):  # Correct directories often look like this.
            assert load(*options).returncode == 0
        else:
            assert_rejected(client, cause, *options)


@pytest.mark.parametrize("options", [(), ("--partial",), ("--dry-run",), ("--prune",), ("--strict",)])
def test_a_missing_end_line_fails_an_import_unless_it_is_forced(client, options) -> None:
    lines = export("ndjson").read_bytes().splitlines(keepends=True)

    def piped(data: bytes, *more: str) -> int:
        more += ("--yes",) * ("--prune" in options)
        return run_bytes("kv", "import", "-", "--prefix=new/", *options, *more, stdin=data).returncode

    for count in range(1, len(lines)):
        cut = b"".join(lines[:count])
        Path("in").write_bytes(cut)
        assert_rejected(client, "--force", *options)
        assert (piped(cut), piped(cut, "--force"), piped(cut + b'{"_end":true}')) == (1, 0, 0)
    assert piped(b"".join(lines)) == 0


def test_an_edited_export_is_imported_with_force(client) -> None:
    edit(export("ndjson"), "fast", "slow")
    assert_rejected(client, "--force")
    assert (load("--force").returncode, values(client)["mode"]) == (0, "slow")


def test_each_part_of_concatenated_exports_needs_its_end_line(client) -> None:
    whole = export("ndjson").read_text()
    Path("in").write_text(whole + whole.splitlines()[0])
    assert_rejected(client, "truncated")


def test_partial_output_of_etcdctl_can_be_imported_but_not_synced(client) -> None:
    Path("in").write_text('{"header":{},"kvs":[{"key":"bW9kZQ==","mod_revision":2}],"count":1}')
    client.delete_prefix("app/")
    assert load("--format=etcd").returncode == 0
    client.put("app/mode", "fast")
    assert_rejected(client, "--keys-only", "--format=etcd", "--prune")


def test_an_unrelated_deletion_is_no_harm(client) -> None:
    Path("in").write_text("db,production\n\nkey,value\nmode,fast\n")
    assert (load("--prune").returncode, values(client)) == (0, {"mode": "fast"})


@pytest.mark.parametrize("mode", [(), ("--prune",)])
@pytest.mark.parametrize("content", [POINTER, CONFLICT], ids=["pointer", "conflict"])
def test_a_suspect_value_is_rejected_unless_the_key_has_it(client, content, mode) -> None:
    (export("dir") / "new").write_text(content)
    assert_rejected(client, "file 'new'", *mode)
    client.put("app/new", content, content_type="text/other")
    same = load(*mode)
    assert (same.returncode, "warning" in same.stderr) == (0, False)
    client.put("app/new", "real")
    assert_rejected(client, "file 'new'", *mode)
    assert_rejected(client, "--force", "--dry-run", *mode)
    assert (load("--force", *mode).returncode, values(client)["new"]) == (0, content)


@pytest.mark.parametrize("content", [POINTER, "\0GITCRYPT\0abc"], ids=["lfs", "git-crypt"])
def test_a_renamed_placeholder_does_not_delete_the_real_value(client, content) -> None:
    (export("dir") / "mode").rename("in/renamed").write_text(content)
    assert_rejected(client, "file 'renamed'", "--prune")


def test_a_conflict_across_several_keys_overwrites_none(client) -> None:
    Path("in").write_text('new="\n<<<<<<< ours\n"\nmode="slow\n=======\n>>>>>>> theirs\n"\n')
    assert_rejected(client, "conflict", "--format=env")
    assert load("--format=env", "--force").returncode == 0


@pytest.mark.parametrize("key", ["mode", "other"])
def test_conflict_markers_do_not_become_keys(client, key) -> None:
    Path("in").write_text(f"<<<<<<< ours\nnew=1\n=======\n{key}=slow\n>>>>>>> theirs\n")
    assert_rejected(client, "line 1 has an unresolved merge conflict", "--format=properties")


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_a_template_casts_no_doubt_on_other_keys(client, newline) -> None:
    client.put("app/prompt", TEMPLATE)
    client.put("app/ruler", "<<<<<<<")
    text = f'mode = "slow"\nruler = "<<<<<<<"\nprompt = """\n{TEMPLATE}"""\n'
    Path("in").write_text(text, newline=newline)
    assert (load("--format=toml").returncode, values(client)["mode"]) == (0, "slow")


@pytest.mark.parametrize("format", ["csv", "env"])
def test_a_template_in_a_code_block_casts_no_doubt_on_other_keys(client, format) -> None:
    client.put("app/prompt", f"```\n{TEMPLATE}```\n")
    export(format)
    client.put("app/mode", "drifted")
    assert load(f"--format={format}").returncode == 0
    assert values(client)["mode"] == SETTINGS["mode"]


@pytest.mark.parametrize("format", ["csv", "env"])
def test_a_template_with_an_escaped_label_casts_no_doubt_on_other_keys(client, format) -> None:
    client.put("app/prompt", "Don't explain.\n" + TEMPLATE.replace("SEARCH", 'SEARCH "$file"'))
    export("sh" if format == "env" else format)
    client.put("app/mode", "drifted")
    assert load(f"--format={format}").returncode == 0
    assert values(client)["mode"] == SETTINGS["mode"]


def test_a_stored_template_can_be_edited_but_not_conflicted(client) -> None:
    (file := Path("in")).write_text(f'prompt = """\n{TEMPLATE}"""\n')
    assert load("--format=toml", "--force").returncode == 0
    edit(file, "old", "older")
    assert (load("--format=toml").returncode, "older" in values(client)["prompt"]) == (0, True)
    edit(file, "older\n", CONFLICT)
    assert_rejected(client, "conflict", "--format=toml")


@pytest.mark.slow
def test_a_token_that_cannot_compare_a_suspect_value_needs_force(tmp_path, monkeypatch) -> None:
    admin = f"rkv_{secrets.token_hex(8)}_{secrets.token_hex(32)}"
    with Node(data_dir=tmp_path / "node", auth="tokens", bootstrap_token=admin) as node:
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("RAFTKV_ENDPOINTS", node.url)
        made = run_text("token", "create", "ci", "--write=app/", env={"RAFTKV_TOKEN": admin})
        monkeypatch.setenv("RAFTKV_TOKEN", re.search(r"rkv_\w+", made.stdout)[0])
        Path("in").write_text(f'prompt = """\n{TEMPLATE}"""\n')
        assert "--force" in load("--format=toml").stderr
        assert load("--format=toml", "--force").returncode == 0


@pytest.mark.needs("git")
@pytest.mark.parametrize("fault", ["fails", "is missing"])
@pytest.mark.parametrize("is_sparse", [False, True])
@pytest.mark.parametrize("init", ["git init", "git init --separate-git-dir elsewhere"])
def test_without_git_a_sync_deletes_only_if_the_checkout_is_not_sparse(
    client, monkeypatch, fault, is_sparse, init
) -> None:
    export("dir")
    shell(f"{init}; git add in; git sparse-checkout {'set in' if is_sparse else 'disable'}")
    if fault == "fails":
        shell("echo damaged > $(git rev-parse --git-dir)/index")
    else:
        monkeypatch.setenv("PATH", "")
    Path("in/mode").write_text("slow")
    for options in (("--prune",), ()):
        assert load(*options).returncode == 0
    Path("in/mode").unlink()
    if is_sparse:
        assert_rejected(client, "Git could not", "--prune", "--max-deletes=1")
    done = load("--prune", *["--force"] * is_sparse)
    assert (done.returncode, "mode" in values(client)) == (0, False)


@pytest.mark.parametrize(
    ("pattern", "replacement"),
    [
        ("DB_HOST", "PGHOST"),
        ("db/", "live/"),
        ("db/host", "db/port"),
        ("(?s)db/host(.*)db/port", r"db/port\1db/host"),
    ],
)
def test_an_env_export_that_contradicts_itself_is_rejected(client, pattern, replacement) -> None:
    edit(export("env"), pattern, replacement)
    assert_rejected(client, "remove the comment", "--force", "--partial")


@pytest.mark.parametrize(
    ("pattern", "replacement", "removed"), [("DB_HOST.*", "", "db/host"), ("DB_PORT", "# DB_PORT", "db/port")]
)
def test_a_variable_can_be_removed_from_an_env_export(client, pattern, replacement, removed) -> None:
    edit(export("env"), pattern, replacement)
    assert load("--prune").returncode == 0
    assert values(client) == {key: value for key, value in SETTINGS.items() if key != removed}


def test_a_variable_can_be_replaced_by_a_comment(client) -> None:
    edit(export("env"), r"DB_PORT.*", "# The port comes from the environment.\nSIZE=7")
    done = load()
    assert (done.returncode, values(client)) == (0, SETTINGS | {"SIZE": "7"})


def test_a_leftover_comment_does_not_reach_into_the_next_env_export(client) -> None:
    text = (file := export("env")).read_text()
    file.write_text(f'{text}# raftkv key: "z/removed"\n{text.splitlines()[0]}\nSIZE=7\n')
    assert (load().returncode, values(client)) == (0, SETTINGS | {"SIZE": "7"})


def test_an_override_appended_to_an_env_export_is_rejected(client) -> None:
    text = (file := export("env")).read_text()
    file.write_text(f"{text}DB_HOST=other\n")
    assert_rejected(client, "DB_HOST has two different values")
    second_export = f"{text.splitlines()[0]}\nDB_HOST=other\n"
    for addition in (second_export, '# raftkv key: "db-host"\nDB_HOST=other\n', "a.b=1\nA_B=2\n"):
        file.write_text(text + addition)
        assert (load().returncode, values(client)["db/host"]) == (0, "db")


def test_an_env_export_may_repeat_a_variable_with_the_same_value(client) -> None:
    edit(export("env"), r"\Z", "DB_HOST=db\n")
    client.put("app/db/host", "drifted")
    assert (load().returncode, values(client)["db/host"]) == (0, "db")


@pytest.mark.needs("git")
@pytest.mark.parametrize("omitted", ["db~1", ".raftkv-export.json"])
def test_an_export_in_a_subfolder_keeps_its_names_and_types(client, omitted) -> None:
    client.put("app/db", "{}", content_type="application/json")
    expected = {key.replace("app/", "app/sites/eu/"): item for key, item in state(client).items()}
    Path("in/sites").mkdir(parents=True)
    export("dir", "in/sites/eu")
    assert (load("--prune", "--force").returncode, state(client)) == (0, expected)
    assert_in_sync()
    shell(f"git init; git add .; cd in/sites/eu; git update-index --skip-worktree {omitted}; rm {omitted}")
    assert_rejected(client, "delete 'app/sites/eu/db'", "--prune")


@pytest.mark.parametrize("folder", ["in", "in/eu"])
def test_two_different_files_for_one_key_are_rejected(client, folder) -> None:
    client.put("app/db", "old")
    Path(folder).parent.mkdir(exist_ok=True)
    export("dir", folder)
    shell(f"cd {folder}; rm -r db; printf new > db")
    assert_rejected(client, "are both the key")
    Path(folder, "db").write_text("old")
    assert load().returncode == 0


def test_a_sync_replaces_every_key_only_with_force(client) -> None:
    Path("in").write_text("other: x")
    assert_rejected(client, "keeps none", "--prune")
    assert_rejected(client, "keeps none", "--prune", "--max-deletes=10")
    assert_rejected(client, "keeps none", "--prune", "--max-deletes=3")
    assert_rejected(client, "--max-deletes is 2", "--prune", "--max-deletes=2", "--force")
    done = load("--prune", "--max-deletes=3", "--force")
    assert (done.returncode, values(client)) == (0, {"other": "x"})


def test_a_limit_does_not_allow_deleting_a_queue(client) -> None:
    client.queue("app/mail").put("letter")
    Path("in").write_text("mode: fast")
    assert_rejected(client, "a queue", "--prune", f"--max-deletes={len(state(client)) - 1}")


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--dry-run", "--yes"])
def test_the_recipe_rejects_an_error_page_for_a_small_prefix(client, monkeypatch, option) -> None:
    page = (Path(__file__).parents[2] / "docs/guide/import-export.md").read_text()
    Path("sync.sh").write_text(re.search(r'(?s)title="sync.sh"\n(.*?)```', page)[1])
    Path("app.yaml").write_text("404: Not Found")
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")
    done = subprocess.run(["sh", "sync.sh", option], input="", capture_output=True, text=True, check=False)
    assert (done.returncode, "keeps none" in done.stderr, values(client)) == (2, True, SETTINGS)


@pytest.mark.needs("git")
@pytest.mark.parametrize("script", ["echo 'path = in/tools' >.gitmodules", "mkdir in/tools"])
def test_a_removed_or_undeclared_submodule_matters_only_if_it_has_keys(client, script) -> None:
    export("dir")
    shell(f"git init; git add .; git update-index --add --cacheinfo 160000,{'1' * 40},in/tools; {script}")
    assert load("--prune").returncode == 0
    client.put("app/tools/key", "x")
    assert_rejected(client, "submodule", "--prune")


@pytest.mark.needs("git")
def test_a_sparse_checkout_may_omit_a_submodule_without_keys(client) -> None:
    export("dir")
    shell(f"git init; git add .; git update-index --add --cacheinfo 160000,{'1' * 40},in/tools")
    shell("git update-index --skip-worktree in/tools")
    assert_in_sync()
    client.put("app/tools/key", "x")
    assert_rejected(client, "sparse", "--prune")


@pytest.mark.needs("git")
@pytest.mark.parametrize(
    "script",
    [
        "ln -s db/host in/new; git add .; rm in/new; git -c core.symlinks=false checkout in/new",
        ': > in/new; echo "100644 $(git hash-object -w in/new) 2\tin/new" | git update-index --index-info',
    ],
    ids=["link as text", "conflict"],
)
def test_a_renamed_file_that_git_calls_broken_does_not_delete_the_real_value(client, script) -> None:
    export("dir")
    shell(f"git init; rm in/mode; {script}")
    assert_rejected(client, "'new'", "--prune")


def response_to(client, path: str) -> str:
    try:
        response = urlopen(client.endpoints[0] + path)
    except HTTPError as error:
        response = error
    with response:
        return response.read().decode()


@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize("options", [[], ["--format=yaml"], ["--format=properties"], ["--prune"]])
def test_a_saved_error_is_not_imported(client, options, indent) -> None:
    Path("in").write_text(json.dumps(json.loads(response_to(client, "/v1/kv/missing")), indent=indent))
    assert_rejected(client, "is an error response", *options)


def test_a_saved_error_in_a_directory_is_imported_only_if_it_was_a_value(client) -> None:
    error = response_to(client, "/v1/export?unknown=1")
    Path("in").mkdir()
    Path("in/mode").write_text(error)
    assert_rejected(client, "is an error response")
    assert (load("--force").returncode, values(client)["mode"]) == (0, error)
    assert run_text("kv", "import", str(export("dir", "out")), "--prefix=copy/").returncode == 0


def test_a_page_of_the_http_api_is_not_taken_for_a_document(client) -> None:
    Path("in").write_text(response_to(client, "/v1/kv?prefix=app/"))
    assert_rejected(client, "/v1/export")
    assert load("--format=json").returncode == 0


def test_the_table_of_a_list_is_not_imported(client) -> None:
    Path("in").write_text(run_text("kv", "list", "app/").stdout)
    assert_rejected(client, "raftkv kv export")
    assert load("--force").returncode == 0


@pytest.mark.parametrize(
    "text",
    [
        '{"type": "/docs#intro", "title": "Introduction", "status": 404, "code": "intro"}',
        '{"type": "about:blank", "title": "Gone", "status": 410, "code": "gone", "request_id": "1"}',
        '{"revision": 3, "items": ["a"]}',
        "key\trevision\tversion\tvalue\na\t1\t1\tb\n",
    ],
)
def test_input_that_only_resembles_the_output_of_raftkv_is_imported(client, text) -> None:
    Path("in").write_text(text)
    assert load().returncode == 0
