"""Every client method has a working example in its docstring.

The examples of administrative methods need a cluster, so they are only parsed.
"""

from __future__ import annotations

import doctest
import inspect

import pytest

from raftkv import client as library
from raftkv.client import SyncClient
from raftkv.client.administration import Administration
from raftkv.client.quotas import Quotas

METHODS = [name for name, call in vars(SyncClient).items() if inspect.isfunction(call) and name[0] != "_"]


@pytest.mark.parametrize("name", [name for name in METHODS if name != "close"])
def test_docstring_examples_pass(name: str, client: SyncClient) -> None:
    names = {**{name: getattr(library, name) for name in library.__all__}, "client": client}
    (example,) = doctest.DocTestFinder().find(getattr(SyncClient, name), name, module=library, globs=names)
    assert f"client.{name}(" in "".join(statement.source for statement in example.examples)
    if name in vars(Administration) or name in vars(Quotas):
        return
    assert doctest.DocTestRunner().run(example).failed == 0
