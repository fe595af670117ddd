"""The API tests repeated over TLS, with and without the fast path."""

import pytest

from tests.contract.test_http import *  # noqa: F403
from tests.contract.tls import (
    credentials,  # noqa: F401 (fixtures)
    http,  # noqa: F401 (fixtures)
    node,  # noqa: F401 (fixtures)
    tasks_only,  # noqa: F401 (fixtures)
)

pytestmark = pytest.mark.pre_release
