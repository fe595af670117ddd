"""A test runs every example in the manual's pages on stores and backups."""

from __future__ import annotations

import ast
from pathlib import Path

from tests.cluster.manual import COMMANDS, SECTIONS, commands_in

TESTS = ("test_store_procedures.py", "test_backup_procedures.py", "test_ceph_procedures.py")
NEEDS_OTHER_MACHINES = {
    "kubectl logs -l app.kubernetes.io/instance=kv,app.kubernetes.io/component=drill --tail=50",
    "ceph orch host label add HOST raftkv",
    "ceph orch client-keyring set client.raftkv label:raftkv --owner UID:GID --mode 600",
    *commands_in(SECTIONS["deploy/ceph.md: With Helm"]),
    *commands_in(SECTIONS["deploy/ceph.md: With Rook"]),
}


def strings_in_tests() -> set[str]:
    """Reads the source, so that it also sees the tests that this run leaves out."""
    trees = (ast.parse(Path(__file__).with_name(name).read_text()) for name in TESTS)
    return {node.value for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Constant)}


def test_every_command_is_quoted_by_a_test() -> None:
    assert COMMANDS - strings_in_tests() - NEEDS_OTHER_MACHINES == set()
