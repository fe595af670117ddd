"""Replacing busy workers runs each job exactly once, wherever in its work SIGTERM finds a worker."""

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftkv.testing import raftkv_node, raftkv_settings
from tests.support.waiting import HANG_S, wait_until

__all__ = ["raftkv_node", "raftkv_settings"]

# With only one attempt, a claim that is wasted leaves a dead letter.
WORK = "queue work mail --drain 1h --attempts 1 --ttl 300 --timeout 100 -- sh -c"
JOB = "echo $RAFTKV_JOB_ID >> started; : > $PPID; sleep 0.$(($$ % 5)); echo $RAFTKV_JOB_ID >> ended"


@pytest.mark.parametrize(("count", "replacements"), [(2, 1), pytest.param(8, 10, marks=pytest.mark.soak)])
def test_each_job_runs_exactly_once(raftkv_node, tmp_path: Path, count: int, replacements: int) -> None:
    queue, added = raftkv_node.client.queue("mail"), []
    command = [sys.executable, "-c", "from cluster import cli; cli.main()", *WORK.split(), JOB]
    workers: list[subprocess.Popen] = []

    def are_busy() -> bool:
        added.extend(queue.put("") for _ in range(6 * count - len(list(queue.jobs()))))
        return all((tmp_path / str(worker.pid)).exists() for worker in workers)

    with ExitStack() as stack:
        for generation in range(replacements + 1):
            for _ in range(count):
                workers.append(stack.enter_context(subprocess.Popen(command, cwd=tmp_path)))
                stack.callback(workers[-1].kill)
            wait_until(are_busy, "a job on every worker")
            if generation == replacements:
                wait_until(lambda: all(job.state == "dead" for job in queue.jobs()), "the last job")
            for worker in workers[-count:]:
                worker.terminate()
        assert {worker.wait(HANG_S) for worker in workers} == {0}
    assert list(queue.jobs()) == []
    for name in ("started", "ended"):
        assert sorted(map(int, (tmp_path / name).read_text().split())) == added
