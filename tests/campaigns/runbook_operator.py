"""An operator who follows the disaster recovery runbook."""

import re
import secrets
import signal
import time

from tests.documentation.runbook import steps

STEP_S = 900

DISKS, SITE = "Recover from the loss of all disks", "Recover from a site failure"


class Operator:
    """Follows the runbook for a `deployment`. `raftkv` is the command that reaches the cluster."""

    def __init__(self, shell, deployment, raftkv, without_token):
        self.shell, self.deployment = shell, deployment
        self.raftkv, self.without_token = raftkv, without_token
        self.values = {}

    def run(self, command):
        signal.alarm(2 * STEP_S)  # replaces the timeout of conftest.py, which is for a whole test
        print(time.strftime("%T"), command[:200], flush=True)
        code, output, errors = self.shell.run(command, STEP_S)
        assert code == 0, f"{command}\n{output}{errors}"
        return output

    def fails(self, command):
        print(time.strftime("%T"), command[:200], flush=True)
        code, output, errors = self.shell.run(command, STEP_S)
        assert code != 0, f"{command}\n{output}{errors}"
        return output + errors

    def until(self, command):
        return self.run(f"until {command}; do sleep 1; done")

    def follow(self, scenario):
        return "".join(self.run(step.text) for step in steps(scenario, self.deployment))

    def check(self):
        """Checks health, data and authentication, and that a new offloaded value reaches the backup."""
        self.until(f"{self.raftkv} cluster health")
        if self.values:
            listed = self.run(f"{self.raftkv} kv list --prefix app/ --keys-only")
            assert re.findall(r"app/\d+", listed) == list(self.values)
            for key in {min(self.values), max(self.values)}:
                assert self.run(f"{self.raftkv} kv get {key}").strip() == self.values[key]
        assert self.run(self.without_token).split()[1] == "401"
        key, word = f"app/{len(self.values):02}", secrets.token_hex(4)
        self.run(f"{self.raftkv} kv put {key} \"$(printf '{word}%.0s' $(seq 9000))\" --timeout 1m")
        self.values[key] = word * 9000  # more than value_bytes_max
        self.until(f"{self.raftkv} backup changes {key}")

    def undo_a_deletion(self):
        self.run(f"{self.raftkv} kv del --prefix app/ --yes")
        self.until(f"{self.raftkv} backup changes {max(self.values)} --deletes")
        changes = self.run(f"{self.raftkv} backup changes --prefix app/ --deletes")
        self.run(f"revision={re.search('--to-revision ([0-9]+)', changes)[1]}")
        revert = 'revert --prefix app/ --only-missing --to-revision "$revision" --yes'
        self.run(f"{self.raftkv} kv {revert}")
        self.run(f"{self.raftkv} kv get {max(self.values)}")
        self.run(f"{self.raftkv} kv del --prefix app/ --yes")
        self.run(f"{self.raftkv} backup {revert}")

    def note_cluster(self):
        status = self.run(f"{self.raftkv} status -o json")
        self.run("lost=" + re.search(r'"cluster_id": ?"(\w+)"', status)[1])

    def wait_mirrored(self, url):
        self.note_cluster()
        self.run(f"mirror={url}")
        self.until(f"{self.raftkv} backup changes {max(self.values)} --from $mirror --cluster $lost")
