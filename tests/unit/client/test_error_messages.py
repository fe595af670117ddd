"""An application's own tests can raise every public error with only a message."""

import pickle
from unittest.mock import Mock

import pytest

import raftkv.client
from raftkv.client import ClientError, NotARaftkv, OutcomeUnknown, QueueEmpty, StreamCut
from raftkv.client.responses import error_of
from raftkv.objects import CallFailed, ReplicaError

ERRORS = [
    each for each in vars(raftkv.client).values() if isinstance(each, type) and issubclass(each, Exception)
]


@pytest.mark.parametrize("kind", [*ERRORS, CallFailed, ReplicaError])
def test_an_error_shows_its_message(kind) -> None:
    assert str(kind("down")) == str(pickle.loads(pickle.dumps(kind("down")))) == "down"


@pytest.mark.parametrize("kind", ERRORS)
def test_its_problem_fits_its_class(kind) -> None:
    error = kind("down")
    assert error.problem.detail == "down"
    assert (error.outcome == "unknown") == (kind in (ClientError, OutcomeUnknown, NotARaftkv))
    if kind not in (ClientError, NotARaftkv, QueueEmpty, StreamCut):  # No node reports these.
        assert type(error_of(error.problem, {})) is kind
    with pytest.raises(kind, match=error.problem.code):
        Mock(side_effect=kind)()
