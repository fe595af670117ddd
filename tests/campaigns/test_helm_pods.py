"""Follows the manual on real pods through the loss of a namespace, an upgrade and its rollback."""

import json

import pytest

from raftkv.access.bootstrap import REMEDY, TOKENS_ARE_RESTORED
from scripts.image_build.__main__ import VERSION
from tests.campaigns.pod_operator import VALUES, PodOperator, images, on_pods
from tests.documentation.examples import examples
from tests.documentation.runbook import steps
from tests.documentation.walk import section
from tests.kubernetes.images import add_source
from tests.releases.history import LATEST, TODAY, checkout, release_of

__all__ = ["images", "on_pods"]

pytestmark = [
    pytest.mark.soak,
    pytest.mark.needs("namespaces", "kubernetes", "kubelet", "containerd", "helm", "uv", "git history"),
]

PREVIOUS, TOO_OLD = LATEST, release_of("0.10.0")
NODES = "-l app.kubernetes.io/component=node"
INSTALL = "helm install kv ./helm/raftkv -f values.json"
SET = "helm upgrade kv ./helm/raftkv --reuse-values --set"


def test_a_lost_namespace_is_recovered_with_saved_secrets_and_without(on_pods, monkeypatch):
    monkeypatch.setitem(VALUES["config"], "auto_restore", value=True)
    apply_saved, create_token = steps("Recover from a lost namespace", "On Kubernetes")
    (save,) = steps("Prepare for recovery", "On Kubernetes")

    def scenario(operator):
        operator.run(save.text)
        saved = operator.credentials()

        operator.lose_namespace()
        operator.run(apply_saved.text)
        assert operator.credentials() == saved
        assert "bootstrap_token_ignored" not in operator.run("kubectl logs kv-raftkv-0")
        operator.check()

        operator.lose_namespace()
        assert "auth.existingSecret" in operator.run(f"{INSTALL} --set replicas=4")
        operator.correct_replicas()
        operator.check_locked_out()
        operator.fails(save.text)  # It must not overwrite the saved Secrets.
        operator.run(apply_saved.text)
        assert operator.credentials() == saved
        operator.wait_for_voters(3)
        operator.check()
        operator.run("helm test kv")

        operator.lose_namespace()
        operator.run(f"rm kv-secrets.yaml && {INSTALL} --wait --timeout=10m")
        operator.check_locked_out()
        operator.fails(apply_saved.text)
        operator.run(create_token.text)
        operator.wait_for_voters(3)
        operator.check()
        operator.run("helm test kv")

    on_pods(scenario, "helm", operator=NamespaceOperator)


def test_a_partial_upgrade_is_rolled_back_and_then_finished(on_pods, images, tmp_path):
    page = section("docs/operate/kubernetes-maintenance.md", "Upgrade")
    start, roll_back, finish = (step.text for step in examples(page))
    old, new = PREVIOUS.version, VERSION

    def scenario(operator):
        operator.run(start)
        operator.run("kubectl delete pod kv-raftkv-0")
        operator.expect(old, new, new)
        operator.run("helm test kv")
        operator.run(roll_back)
        operator.expect(old, old, old)

        operator.run(f"{SET} updateStrategy.type=OnDelete --wait")
        operator.run("kubectl delete pod kv-raftkv-1")
        operator.expect(old, new, old)
        operator.run(roll_back)
        operator.expect(old, old, old)

        operator.run(start)
        operator.run(f"{SET} replicas=4 --wait")
        operator.expect(old, new, new, new)
        operator.run(f"{SET} replicas=3,updateStrategy.type=OnDelete")
        operator.run("kubectl wait pod/kv-raftkv-3 --for=delete --timeout=5m")
        operator.expect(old, new, new)
        operator.run(f"{SET} updateStrategy.type=RollingUpdate")
        operator.run(finish)
        operator.expect(new, new, new)

    previous, _ = add_source(images[0].with_name("dependencies"), tmp_path, checkout(PREVIOUS).root, old)
    on_pods(scenario, "helm", operator=UpgradeOperator, more_images=[previous])


def test_a_rolling_upgrade_that_skips_a_release_stops_and_all_pods_are_upgraded(on_pods, images, tmp_path):
    (together,) = examples(section("docs/operate/kubernetes-maintenance.md", "Upgrade all pods together"))
    old, new = TOO_OLD.version, VERSION

    def scenario(operator):
        def skip_a_release():
            operator.run("helm upgrade kv ./helm/raftkv --reset-then-reuse-values")
            operator.until("kubectl logs kv-raftkv-2 | grep 'too old'")
            operator.run(f"{operator.raftkv} put served yes")
            assert operator.versions() == (old, old, new)

        skip_a_release()
        operator.run("helm rollback kv --wait")
        operator.expect(old, old, old)
        skip_a_release()
        operator.run(together.text)
        operator.expect(new, new, new)

    previous, _ = add_source(images[0].with_name("dependencies"), tmp_path, checkout(TOO_OLD).root, old)
    on_pods(scenario, "helm", operator=SkippingOperator, more_images=[previous])


class NamespaceOperator(PodOperator):
    """Works in a namespace that can be deleted. The store's volume outlives it, as a bucket would."""

    def __init__(self, kubernetes, *arguments):
        config = json.loads(kubernetes.admin.read_text())
        config["contexts"][0]["context"]["namespace"] = "prod"
        kubernetes.admin.write_text(json.dumps(config))
        kubernetes.kubectl("create", "namespace", "prod")
        super().__init__(kubernetes, *arguments)

    def lose_namespace(self):
        self.wait_mirrored("file:///stores/mirror")
        store = self.volume("stores").name
        self.run("key=$(kubectl exec kv-raftkv-0 -- cat /etc/raftkv/backup-keys)")
        self.run("kubectl delete namespace prod && kubectl create namespace prod")
        self.run('kubectl create secret generic keys --from-literal=backup-keys="$key"')
        unbound = json.dumps({"spec": {"claimRef": {"uid": None, "resourceVersion": None}}})
        self.kubernetes.kubectl("patch", "pv", store, "--type=merge", "-p", unbound)

    def credentials(self):
        return self.run(
            "kubectl exec kv-raftkv-0 -- sha256sum /etc/raftkv/admin-token /etc/raftkv/tls/ca.crt"
        )

    def correct_replicas(self):
        self.until("kubectl logs kv-raftkv-0 | grep auto_restore_blocked")
        self.run("helm upgrade kv ./helm/raftkv -f values.json")
        self.run(f"kubectl delete pod {NODES} && kubectl rollout status sts/kv-raftkv")

    def check_locked_out(self):
        """Leaves one pod without its volume, so that the remedy must also work in that state."""
        warning = self.until("kubectl logs kv-raftkv-0 | grep bootstrap_token_ignored")
        assert f"{TOKENS_ARE_RESTORED}. {REMEDY}" in warning
        output = self.fails("helm test kv")
        assert TOKENS_ARE_RESTORED in output
        assert "Apply the saved Secrets" in output
        self.run("kubectl delete pvc/data-kv-raftkv-2 pod/kv-raftkv-2")
        error = self.until("kubectl logs kv-raftkv-2 | grep -e '--replace-lost has failed'")
        assert TOKENS_ARE_RESTORED in error
        assert REMEDY in error


class UpgradeOperator(PodOperator):
    """Installs the previous release's chart and image."""

    installed = PREVIOUS

    def deploy(self, release, source, changes):
        chart = checkout(self.installed).root / "helm/raftkv"
        self.run(f"helm install {release} {chart} {source} --wait --timeout=10m")

    def versions(self):
        running = self.run(f"kubectl get pod {NODES} -o 'jsonpath={{..containerStatuses[0].image}}'")
        return tuple(image.rpartition(":")[2] for image in running.split())

    def expect(self, *versions):
        """Checks each pod's release, the protocol level that follows from them, and the data."""
        self.wait_for_voters(len(versions))
        self.check()
        assert self.versions() == versions
        level = self.installed.level if self.installed.version in versions else TODAY.level
        self.until(f"""{self.raftkv} status -o json | grep -E '"protocol_level": ?{level}'""")


class SkippingOperator(UpgradeOperator):
    installed = TOO_OLD
