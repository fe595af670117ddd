"""How the supervisor of a command checks that the key of its claim still exists."""

import threading
from unittest.mock import Mock

import pytest

from cluster.commands.coordination.supervisor import CommandSupervisor
from raftkv.client import BadRequest
from raftkv.client.responses import Problem
from raftkv.testing import raftkv_node, raftkv_settings
from tests.support.waiting import wait_until

__all__ = ["raftkv_node", "raftkv_settings"]


def survives_checks(claim, lock_holder: Mock) -> bool:
    """Waits until the supervisor has checked the claim several times, or has stopped checking."""
    supervisor = CommandSupervisor((), Mock(lock_holder=lock_holder), ttl_s=0.01, stop_children=False)
    others = set(threading.enumerate())
    with supervisor.watching(claim) as is_held:
        checkers = [each for each in set(threading.enumerate()) - others if "check_holder" in each.name]
        wait_until(lambda: lock_holder.call_count > 2 or not any(t.is_alive() for t in checkers), "checks")
        return is_held()


@pytest.mark.parametrize("name", ["backup", "/a/../b", "a b%2F?#é", "-"])
def test_a_command_may_give_a_ttl_to_an_older_key_under_its_lock(raftkv_node, name: str) -> None:
    client = raftkv_node.client
    client.put(f"{name}/status", "idle")
    with client.lock(name, ttl_s=300) as lock:
        client.put(f"{name}/status", "running", ttl_s=300)
        assert survives_checks(lock, Mock(wraps=client.lock_holder))
        client.delete(f"{name}/{lock.lease}")
        assert not survives_checks(lock, Mock(wraps=client.lock_holder))


@pytest.mark.parametrize("name", ["/a/../b", "a b%2F?#é", "shop/jobs"])
def test_a_job_is_found_whatever_its_queue_is_called(raftkv_node, name: str) -> None:
    queue = raftkv_node.client.queue(name, ttl_s=300)
    queue.put("")
    with queue.take() as job:
        assert survives_checks(job, Mock(wraps=raftkv_node.client.lock_holder))


@pytest.mark.parametrize(("code", "is_repeated"), [("forbidden", False), ("http_403", True)])
def test_a_token_that_may_only_write_is_denied_once(code: str, is_repeated: bool) -> None:
    lock_holder = Mock(side_effect=BadRequest(Problem(403, code, "", "not_applied", retryable=False)))
    assert survives_checks(Mock(held=True), lock_holder)
    assert (lock_holder.call_count > 1) == is_repeated
