"""Checks five properties after every step:

    one cluster    Two clusters never both keep serving.
    requested      A recovery happens only for a request that has not been decided before.
    needed         A cluster of several nodes that was serving is not recovered.
    possible       The only running node is recovered on request, unless that would lose writes.
    no loss        A cluster keeps its writes. A recovery also keeps those on running nodes and in the backup,
                   unless the operator has accepted their loss.

Writes that were only on stopped nodes may be missing from a recovered cluster, as the manual says.
"""

import json
import time
from collections import defaultdict
from contextlib import suppress

from raftkv.backup.reading.recovery import Target, recover
from raftkv.errors import RaftkvError
from raftkv.restore.restore import open_store
from tests.campaigns.careless_operator.plan import NODES
from tests.model.history import Violation
from tests.support.waiting import wait_until

SPLIT_S_MAX = 60  # Nodes dial each other every second, but a busy machine may be much slower.


class Oracle:
    def __init__(self, deployment):
        self.deployment = deployment
        self.writes = 0
        self.parents = {}  # the cluster that each was recovered from
        self.keys = defaultdict(set)  # what each cluster must have
        self.on_node = defaultdict(set)
        self.serving = []
        self._check_and_write()
        self.clusters = {node: deployment.cluster_on_disk(node) for node in NODES}
        self.parents[self.clusters[0]] = None

    def run(self, step):
        deployment = self.deployment
        running = [node for node in NODES if deployment.is_live(node)]
        deployment.requests.clear()
        getattr(deployment, step.action)(step)
        if self._must_recover(step, running) and deployment.cluster_on_disk(step.node) in self.parents:
            raise Violation("possible", f"node {step.node} was not recovered")
        for node in NODES:
            cluster = deployment.cluster_on_disk(node)
            if cluster and cluster not in self.parents:
                self._check_recovery(node, cluster, running)
        for node in NODES:
            cluster = deployment.cluster_on_disk(node)
            if cluster and cluster != self.clusters[node]:
                self.clusters[node] = cluster
                self.on_node[node] &= self.keys[cluster]
        self._check_and_write()

    def _check_recovery(self, node, cluster, running):
        old, request = self.clusters[node], self.deployment.requests.get(node)
        if request is None:
            raise Violation("requested", f"node {node} was recovered without a new request")
        if len([each for each in self.serving if self.clusters[each] == old]) > 1:
            raise Violation("needed", f"node {node} was recovered while {self.serving} were serving")
        self.parents[cluster], self.keys[cluster] = old, self._required_keys(request, running)

    def _must_recover(self, step, running):
        is_complete = step.action == "recover" and step.deletes != "none" and not step.interrupt_after_s
        is_alone = running == [step.node] and not self.serving
        return is_complete and is_alone and self._required_keys(step, running) == self.on_node[step.node]

    def _required_keys(self, request, running):
        required = set(self.on_node[request.node])
        if request.accepts_loss:
            return required
        related = {self.clusters[request.node]}
        for child, parent in self.parents.items():
            if parent in related:
                related.add(child)
        required.update(*(self.on_node[each] for each in running if self.clusters[each] in related))
        if self.deployment.store:
            required.update(*(self.keys[each] for each in related))
        return required

    def _check_and_write(self):
        deadline = time.monotonic() + SPLIT_S_MAX

        def has_written():
            quorums = self._quorums()
            if len(quorums) > 1:
                if time.monotonic() > deadline and all(
                    self.deployment.is_ready(each[0]) for each in quorums.values()
                ):
                    raise Violation("one cluster", f"these clusters keep serving: {quorums}")
                return False
            self.serving = [node for nodes in quorums.values() for node in nodes]
            return not quorums or self._write(*quorums)

        wait_until(has_written, "a cluster that has a majority to serve")

    def _quorums(self):
        """Returns the running nodes of each cluster that has a majority."""
        statuses = defaultdict(dict)
        for node in NODES:
            code, body = self.deployment.http(node, "/v1/status")
            if code == 200 and (status := json.loads(body))["cluster_id"]:
                statuses[status["cluster_id"]][node] = status
        quorums = {}
        for cluster, nodes in statuses.items():
            voters = max(nodes.values(), key=lambda each: each["journal"]["last_index"])["quorum"]["voters"]
            if 2 * sum(each["name"] in voters for each in nodes.values()) > len(voters):
                quorums[cluster] = list(nodes)
        return quorums

    def _write(self, cluster):
        """Returns once all serving nodes and the backup have a new key, or False if a node has failed."""
        http, key = self.deployment.http, f"key-{self.writes}"
        code, body = http(self.serving[0], f"/v1/kv/{key}", "PUT")
        if code not in (200, 201):
            return False
        keys = self.keys[cluster] | {key}
        for node in self.serving:
            codes = {each: http(node, f"/v1/kv/{each}")[0] for each in keys}
            if missing := sorted(each for each in keys if codes[each] == 404):
                raise Violation("no loss", f"node {node} of cluster {cluster} is missing {missing}")
            if set(codes.values()) != {200}:
                return False
            self.on_node[node] = set(keys)
        if self.deployment.store:
            revision = json.loads(body)["revision"]
            wait_until(lambda: self._is_backed_up(cluster, revision) or cluster not in self._quorums())
            if not self._is_backed_up(cluster, revision):
                return False
        self.keys[cluster] = keys
        self.writes += 1
        return True

    def _is_backed_up(self, cluster, revision):
        with suppress(RaftkvError), open_store(self.deployment.store, ()) as store:
            return recover(store, Target(cluster=cluster)).machine.revision >= revision
        return False
