"""Runs README's commands verbatim and in order, and those of the other pages that need a checkout."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.cluster.readme import walk_in_checkout
from tests.documentation.examples import Failed, examples
from tests.documentation.walk import CEPH_STEPS, FIRST_STEPS, ROOT, Walk, run_readme, section


@pytest.mark.needs("curl")
def test_the_examples_that_need_only_python_and_curl(tmp_path: Path) -> None:
    """The test of a fresh clone runs them in zsh."""
    with walk_in_checkout(tmp_path, "bash") as walk:
        walk.waits_for_killed_node = False
        assert walk.run_page(FIRST_STEPS) > 0


@pytest.mark.slow
@pytest.mark.needs("curl", "zsh")
def test_the_tutorial_works_in_zsh(tmp_path: Path) -> None:
    """Its service runs in a folder beside the checkout."""
    (checkout := tmp_path / "a checkout").mkdir()
    with walk_in_checkout(checkout, "zsh") as walk:
        assert walk.run_page((ROOT / "docs/getting-started/tutorial.md").read_text()) > 0


@pytest.mark.pre_release
@pytest.mark.needs("curl", "git history", "chromium", "ceph", "zsh")
def test_a_fresh_clone_also_shows_the_console_a_k6_report_and_a_restore_from_ceph(tmp_path: Path) -> None:
    run_readme(tmp_path, print)
    assert (tmp_path / "raftkv/build/loadtest/smoke.html").exists()


def test_readme_has_no_examples_beyond_the_tested_ones() -> None:
    assert [*examples((ROOT / "README.md").read_text())] == [*examples(FIRST_STEPS), *examples(CEPH_STEPS)]


@pytest.mark.soak  # The test of a fresh clone has these steps too.
@pytest.mark.needs("ceph", "curl")
def test_the_ceph_trial_gets_the_keys_back_and_leaves_no_daemon(tmp_path: Path) -> None:
    directory = tmp_path / ("longer-than-the-path-of-a-socket" * 3)
    directory.mkdir()
    with walk_in_checkout(directory) as walk:
        walk.run_page(FIRST_STEPS)
        walk.run_page(CEPH_STEPS)
        with_the_flag = page(
            "raftkv down",
            "scripts/up --ceph --detach",
            "export RAFTKV_CEPH_CONF=raftkv-ceph/ceph.conf RAFTKV_CEPH_KEYRING=raftkv-ceph/client.keyring",
            "raftkv backup verify --from rados://raftkv/dev",
            "raftkv down",
        )
        walk.run_page(with_the_flag)
        assert (directory / "raftkv-ceph/created").exists()
        without_the_flag = page(
            "unset RAFTKV_CEPH_CONF RAFTKV_CEPH_KEYRING",
            "scripts/up --detach",
            "raftkv backup create",
            "raftkv backup list",
            "raftkv down",
        )
        walk.run_page(without_the_flag)
        assert list(directory.glob("raftkv-ceph/run/*.pid")) == []  # Each stays until its daemon has exited.
        without_ceph = ("rm -r raftkv-ceph", "scripts/up --detach --no-snapshots", "raftkv cluster health")
        walk.run_page(page(*without_ceph, "raftkv kv get hello", output="ceph"))


def test_without_ceph_the_packages_are_named(tmp_path: Path) -> None:
    (tmp_path / "dirname").symlink_to(str(shutil.which("dirname")))
    command = [str(ROOT / "scripts/up"), "--ceph"]
    result = subprocess.run(command, cwd=tmp_path, env={"PATH": tmp_path}, capture_output=True, text=True)
    assert result.returncode == 1
    assert "ceph-mon ceph-osd python3-rados" in result.stderr


@pytest.mark.needs("k6", "linux")
def test_k6_loads_a_cluster_of_ones_own_with_tls_and_a_token(tmp_path: Path) -> None:
    secured = page(
        "scripts/up --detach --tls --auth",
        "export URLS=https://127.0.0.1:8400 SSL_CERT_FILE=raftkv-data/tls/ca.pem",
        "raftkv token create k6 --read loadtest/ --write loadtest/ --out token"
        " --endpoints $URLS --ca-file $SSL_CERT_FILE --token-file raftkv-data/admin-token",
        "export RAFTKV_TOKEN=$(cat token)",
    )
    text = section("docs/performance/load-testing.md", "Test an existing cluster").replace(
        "http://", "https://"
    )
    with walk_in_checkout(tmp_path) as walk:
        walk.run_page(secured)
        assert walk.run_page(text) > 0


def test_quick_start_has_at_most_nine_steps() -> None:
    """The count includes `git clone` and the console. `scripts/campaigns/walk` times the steps."""
    assert len([*examples(FIRST_STEPS)]) + 2 <= 9


def page(*commands: str, output: str | None = None) -> str:
    return "\n".join(["```sh", *commands, "```", "" if output is None else f"```output\n{output}\n```\n"])


def test_incorrect_page_is_detected(tmp_path: Path) -> None:
    with Walk(tmp_path) as walk:
        assert walk.run_page(page("echo $((1 + 1))", "false || echo no", output="2\nno")) == 2
        with pytest.raises(Failed, match=r"should print\n3\nand printed\n2"):
            walk.run_page(page("echo $((1 + 1))", output="3"))
        with pytest.raises(Failed, match="exit code 7"):
            walk.run_page(page("(exit 7)"))
        with pytest.raises(Failed, match="did not become ready"):
            walk.run_page(page("scripts/up"))
        with pytest.raises(Failed, match="never returns"):
            walk.run_page(page("raftkv up --tls", "raftkv status"))


def test_skipped_commands_are_reported_with_a_reason(tmp_path: Path) -> None:
    output: list[str] = []
    with Walk(tmp_path, skip={r"^rm\b": "it deletes"}, echo=output.append) as walk:
        walk.run_page(page("rm -rf nothing", "echo b", output="b"))
        assert walk.skipped == [("rm -rf nothing", "it deletes")]
    assert output == ["skipped: rm -rf nothing\n    it deletes", "$ echo b"]


def test_busy_ports_are_replaced_with_free_ones(tmp_path: Path) -> None:
    with Walk(tmp_path, base_port=12340) as walk:
        assert walk.with_ports("http://127.0.0.1:8400,http://127.0.0.1:8420") == (
            "http://127.0.0.1:12340,http://127.0.0.1:12360"
        )
