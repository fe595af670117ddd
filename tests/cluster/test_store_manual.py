"""Every procedure of the manual's pages on stores and backups has a test, which quotes its commands."""

from __future__ import annotations

import ast
from pathlib import Path

from tests.cluster.manual import COMMANDS, PAGES, SECTIONS, commands_in

TESTS = ("test_store_procedures.py", "test_backup_procedures.py", "test_ceph_procedures.py")
WITHOUT_PROCEDURE = {
    "values-in-store.md: Tiered storage and large values",
    "backup-and-restore.md: Revisions after a restore",
    "backup-and-restore.md: S3 credentials and endpoint",
    "backup-and-restore.md: IAM policy and SSE-KMS",  # Only AWS can evaluate the policy.
    "ceph.md: Back up to Ceph RADOS",
    "ceph.md: With Rook",  # `tests/chart/test_pods.py` has what can run without Rook.
}
FENCED = {"ceph.md: Try Ceph locally"}  # `test_readme.py` runs it.
NEEDS_OTHER_MACHINES = {
    "kubectl logs -l app.kubernetes.io/instance=kv,app.kubernetes.io/component=drill --tail=50",
    "sudo apt-get install --no-install-recommends ceph-mon ceph-osd python3-rados",
    "ceph orch host label add HOST raftkv",
    "ceph orch client-keyring set client.raftkv label:raftkv --owner UID:GID --mode 600",
    *commands_in(SECTIONS["ceph.md: With Rook"]),
}


def strings_in_tests() -> set[str]:
    """Reads the source, so that it also sees the tests that this run leaves out."""
    trees = (ast.parse(Path(__file__).with_name(name).read_text()) for name in TESTS)
    return {node.value for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Constant)}


def test_every_section_is_followed_by_a_test() -> None:
    assert SECTIONS.keys() - strings_in_tests() == WITHOUT_PROCEDURE | FENCED


def test_every_section_that_a_test_names_exists() -> None:
    """`follows` checks this too, but only in a run that imports the slow tests."""
    prefixes = tuple(f"{page}: " for page in PAGES)
    named = {text for text in strings_in_tests() if isinstance(text, str) and text.startswith(prefixes)}
    assert named - SECTIONS.keys() == set()


def test_every_command_is_quoted_by_a_test() -> None:
    assert COMMANDS - strings_in_tests() == NEEDS_OTHER_MACHINES
