"""`Kubectl` with a script in place of kubectl. `tests/kubernetes/real_kubectl.py` has a real API server, but
no kubelet that could run the agent."""

import pytest

from cluster.commands.exit_codes import EXIT_OTHER, EXIT_UNAVAILABLE, EXIT_USAGE
from cluster.kubernetes.kubectl import Kubectl, NotYet
from cluster.kubernetes.plan import RecoveryError, Rejected

SCRIPT = """#!/bin/sh
echo "$@" >"$0.arguments"
[ "$1" != exec ] || exec /bin/sh >&2
echo {}
"""


@pytest.fixture
def kubectl(tmp_path, monkeypatch):
    """Its `exec` runs the call as a shell script."""
    (tmp_path / "kubectl").write_text(SCRIPT)
    (tmp_path / "kubectl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    return Kubectl(None, None)


@pytest.mark.parametrize(
    ("code", "kind"), [(EXIT_USAGE, Rejected), (EXIT_UNAVAILABLE, NotYet), (EXIT_OTHER, RecoveryError)]
)
def test_the_agents_exit_code_selects_the_error(kubectl, code, kind):
    with pytest.raises(RecoveryError) as raised:
        kubectl.run_agent("pod", f"echo why; echo command terminated with exit code {code}; exit {code}", 600)
    assert (raised.type, str(raised.value)) == (kind, "why")


@pytest.mark.parametrize(("dry_run", "mode"), [(True, "server"), (False, "none")])
def test_retaining_a_volume_always_reaches_the_server(kubectl, tmp_path, dry_run, mode):
    kubectl.retain("disk", dry_run=dry_run)
    assert f"--dry-run={mode}" in (tmp_path / "kubectl.arguments").read_text().split()
