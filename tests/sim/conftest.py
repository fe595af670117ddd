from collections.abc import Iterator

import pytest

from tests.sim.launcher import stop_servers


@pytest.fixture(scope="module", autouse=True)
def stopped_servers() -> Iterator[None]:
    """A file's CPU time includes its simulations only once their server has exited."""
    yield
    stop_servers()
