"""Follows the Kubernetes runbook on real pods, with TLS, tokens, encrypted backups and offloaded values.

The backup store is a claim from `extraObjects`. Each recovery runs in a new shell, and unless it must replace
a claim, with permissions only in the namespace.
"""

import pytest

from tests.campaigns.pod_operator import PodOperator, images, on_pods
from tests.documentation.runbook import steps

__all__ = ["images", "on_pods"]

pytestmark = [
    pytest.mark.soak,
    pytest.mark.needs("namespaces", "kubernetes", "kubelet", "containerd", "helm", "uv"),
]


def test_a_subchart_is_restored_while_its_empty_pods_wait(on_pods):
    on_pods(PodOperator.lose_all_volumes, "parent")


@pytest.mark.parametrize("method", ["helm", "parent", "manifests"])
def test_each_situation_is_recovered_and_the_cluster_can_be_maintained(on_pods, method):
    def scenario(operator):
        for disaster in (operator.lose_member, operator.lose_quorum, operator.lose_all_volumes):
            disaster()
            operator.maintain()

    on_pods(scenario, method)


def test_a_restore_to_a_revision_survives_a_careless_operator(on_pods):
    def scenario(operator):
        old, kept = operator.status(), dict(operator.values)
        operator.check()
        before = operator.ids("pod/kv-raftkv-0 pod/kv-raftkv-1 pod/kv-raftkv-2")
        _, block = steps("Recover the cluster", operator.deployment)
        operator.fails(block.text)  # The variable is not set.
        assert "999999" in operator.fails(operator.command("--to-revision 999999"))
        restore = f"--to-revision {old['revision']}"
        assert "test restore succeeded" in operator.run(operator.command(f"{restore} --dry-run"))
        assert operator.ids("pod/kv-raftkv-0 pod/kv-raftkv-1 pod/kv-raftkv-2") == before

        for line in ("writing the new cluster", "starting kv-raftkv-0", "starting kv-raftkv-1"):
            operator.run(f": >log; {operator.command(restore)} >log 2>&1 &")
            operator.until(f"grep -q -e '{line}' -e '^raftkv: ' log")
            assert line in operator.run("kill -9 $!; cat log")
            operator.run("helm template kv ./helm/raftkv -f values.json --no-hooks | kubectl apply -f -")
        both = operator.run(f"({operator.command()} & {operator.command()}; wait) 2>&1")
        assert "Recovered: " in both, both
        operator.values = kept
        operator.check()
        assert "Nothing to do" in operator.run(operator.command(restore))

        operator.break_volumes(0, 1, 2)
        assert "--accept-loss" in operator.fails(operator.command(f"--cluster {old['cluster_id']}"))
        assert "can't be retained" in operator.fails(operator.command())
        operator.recover("Restore cluster", as_admin=True)

    on_pods(scenario, "manifests")


def test_the_advice_works_while_a_client_writes_and_the_namespace_has_room_for_one_pod(on_pods):
    def scenario(operator):
        operator.limit_namespace()
        operator.start_heartbeats()
        operator.roll_back_volumes()
        operator.restore_as_advised()
        operator.lose_all_volumes()

    on_pods(scenario, "helm")


def test_a_site_fails_over_and_is_cloned(on_pods):
    on_pods(PodOperator.site_failure, "helm", owns_store=False)
