"""One pass through the faults. Other tests share the machine, so only the soak enforces recovery times."""

from collections.abc import Iterator

import pytest

from tests.applications.catalog import APPLICATIONS
from tests.applications.deployment import Deployment, running_examples
from tests.applications.faults import FAULTS, apply, leader_kill, sigterm

pytestmark = pytest.mark.needs("curl", "jq", "linux")


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with running_examples(tmp_path_factory.mktemp("applications")) as deployment:
        yield deployment


@pytest.mark.parametrize(
    "fault",
    [
        pytest.param(each, marks=() if each in (leader_kill, sigterm) else pytest.mark.pre_release)
        for each in FAULTS
    ],
)
def test_every_example_recovers_without_help(deployment: Deployment, fault) -> None:
    assert apply(fault, deployment).keys() == set(APPLICATIONS)
