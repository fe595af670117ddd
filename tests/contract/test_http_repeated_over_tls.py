"""The API tests repeated over TLS, with and without the fast path."""

import pytest

from tests.contract.test_http import *  # noqa: F403
from tests.contract.test_http_over_tls import credentials, http, node, tasks_only  # noqa: F401 (fixtures)

pytestmark = pytest.mark.pre_release
