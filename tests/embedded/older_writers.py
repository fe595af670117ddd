"""Lets a replica write entries as an earlier release did."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from raftkv.objects.log import Rule
from raftkv.objects.replication import replicator


@contextmanager
def writing_with(rule: Rule) -> Iterator[None]:
    """Affects all replicas. With `hooks="declared"`, they also apply such entries as that release did."""
    with mock.patch.object(replicator, "entry_id", lambda token, version: f"{token}{rule.value}.{version}"):
        yield
