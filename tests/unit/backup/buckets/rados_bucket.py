"""A RADOS bucket on the mock binding."""

from __future__ import annotations

import weakref

import pytest

from raftkv.backup.buckets import rados
from raftkv.backup.buckets.rados import Location, RadosBucket
from tests.unit.backup.buckets.mock_rados import Binding

PLACE = Location("pool", "space")


@pytest.fixture
def binding(monkeypatch: pytest.MonkeyPatch) -> Binding:
    binding = Binding()
    monkeypatch.setattr(rados, "load_binding", lambda: binding)
    monkeypatch.setattr(rados, "_open_handles", weakref.WeakSet())
    return binding


@pytest.fixture
def bucket(binding: Binding) -> RadosBucket:
    return RadosBucket(PLACE)
