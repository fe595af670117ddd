"""Checks that each story matches its recorded output."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.stories.replay import STORIES, replayed


@pytest.mark.parametrize("story", STORIES, ids=lambda story: story.stem)
def test_story_matches_its_transcript(story: Path) -> None:
    told = story.read_text()
    assert replayed(told) == told, "if this is how it should go: .venv/bin/python -m tests.stories"


def test_incorrect_story_is_detected() -> None:
    told = STORIES[0].read_text()
    assert replayed(told.replace("n1                leader", "n2                leader")) == told
    with pytest.raises(ValueError, match="is no command"):
        replayed(told.replace("> logs", "> log"))
