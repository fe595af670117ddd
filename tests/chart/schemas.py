"""The versions of Kubernetes whose schemas the rendered chart must match."""

from __future__ import annotations

from functools import cache

import pytest
from kubernetes_validate import utils as kubernetes_schemas

VERSIONS = sorted({kubernetes_schemas.major_minor(version) for version in kubernetes_schemas.all_versions()})


@pytest.fixture(autouse=True, scope="module")
def cache_schemas() -> None:
    """Otherwise the validator rereads a version's schemas, over 1 MB, for every object."""
    kubernetes_schemas.schema_contents = cache(kubernetes_schemas.schema_contents)
