"""The machine from which `raftkv init` deploys a cluster."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from tests.documentation import counter, hosts, runbook
from tests.documentation.examples import Example, Shell, examples, sections
from tests.releases.history import TODAY, Build
from tests.support.waiting import HANG_S, wait_until

DOCS = Path(__file__).parents[2] / "docs"
PAGES = [(DOCS / name).read_text() for name in ("deploy/systemd.md", "operate/systemd-maintenance.md")]
SECTIONS = {title: text for page in PAGES for title, text in sections(page).items()}
NAMES = ("kv1", "kv2", "kv3", "kv4", "kv5")
FOUNDERS = NAMES[:3]
UNIT = "/etc/systemd/system/raftkv.service"


@dataclass(frozen=True)
class Workstation:
    """The administrator's shell."""

    path: Path
    shell: Shell
    machines: dict[str, hosts.Host]

    def run(self, command: str, *, code: int = 0) -> str:
        """Returns stdout and stderr."""
        actual, output, errors = self.shell.run(command, HANG_S)
        assert actual == code, f"{command}\n{output}{errors}"
        return output + errors

    def on(self, name: str, command: str) -> str:
        return self.run(f"ssh {name}.example.com {shlex.quote(command)}")

    def get(self, key: str) -> str:
        """Waits for the cluster if necessary."""
        return self.shell.check(Example(0, f"raftkv get {key} --timeout 100", None), HANG_S)

    def follow(self, *titles: str, wheels: bool = True) -> None:
        """Without `wheels`, the hosts keep the raftkv that they have, which saves creating environments."""
        for title in titles:
            for step in examples(SECTIONS[title]):
                text = step.text if wheels else re.sub(r"--package \S+", "", step.text)
                self.shell.check(replace(step, text=text), HANG_S)

    def recover(self, scenario: str) -> None:
        for step in runbook.steps(scenario, "With systemd"):
            self.shell.check(step, HANG_S)

    def refuses(self, scenario: str) -> None:
        (step,) = runbook.steps(scenario, "With systemd")
        self.run(step.text, code=2)

    def install(self, names: Sequence[str] = FOUNDERS) -> None:
        for name in names:
            self.run(f"prod/{name}/install.sh")

    def state_of(self, name: str) -> str:
        """Returns the node's process id, and the checksums of what is installed."""
        return self.show(name, "MainPID") + self.on(name, f"cksum /etc/raftkv*/* {UNIT} {UNIT}.d/*")

    def pids(self) -> list[str]:
        return [self.show(name, "MainPID") for name in FOUNDERS]

    def show(self, name: str, unit_property: str) -> str:
        return self.machines[name].output(f"systemctl show --value --property {unit_property} raftkv")

    def append(self, file: str, *lines: str) -> None:
        with (self.path / file).open("a") as opened:
            print(*lines, sep="\n", file=opened)

    def wait_on(self, name: str, condition: str) -> None:
        self.on(name, f"until {condition}; do sleep 0.5; done")

    def wait_booted(self, name: str) -> None:
        self.wait_on(name, "systemctl is-system-running | grep -e running -e degraded")

    def wait_healthy(self, voters: int) -> None:
        def is_healthy() -> bool:
            health = json.loads(self.shell.run("raftkv cluster health -o json")[1])
            return (health["state"], health["voters"], len(health["nodes"])) == ("healthy", voters, voters)

        wait_until(is_healthy, f"{voters} healthy voters")

    @contextmanager
    def edited(self, file: str, text: str) -> Iterator[None]:
        before = (self.path / file).read_text()
        (self.path / file).write_text(text.replace("@BEFORE@", before))
        yield
        (self.path / file).write_text(before)

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """Fails if a client's request fails, or if a write is lost or repeated."""
        self.run(f"raftkv put {counter.KEY} 0 --timeout 1m")
        command = [str(self.path / "hosts/bin/python"), "-m", counter.__name__]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:
            yield
            count = client.communicate()[0]
        assert client.returncode == 0
        assert int(self.run(f"raftkv get {counter.KEY}").split()[0]) == int(count) > 0


@contextmanager
def workstation(path: Path, names: Sequence[str] = NAMES, build: Build = TODAY) -> Iterator[Workstation]:
    for wheel in set(re.findall(r"raftkv-\S+\.whl", "".join(PAGES))):
        hosts.write_wheel(path / wheel)
    with (
        hosts.running(path / "hosts", names, build) as machines,
        Shell(path, {"PATH": f"{path / 'hosts/bin'}:{os.environ['PATH']}"}) as shell,
    ):
        try:
            yield Workstation(path, shell, machines)
        except Exception as error:
            for name, host in machines.items():
                error.add_note(f"{name}:\n{host.output('journalctl --unit raftkv --lines 15')}")
            raise
