"""Checks that each story matches its recorded output."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.stories.replay import STORIES, replay


@pytest.mark.parametrize("story", STORIES, ids=lambda story: story.stem)
def test_story_matches_its_transcript(story: Path) -> None:
    recorded = story.read_text()
    assert replay(recorded) == recorded, "if the change is intended, run .venv/bin/python -m tests.stories"


def test_incorrect_story_is_detected() -> None:
    recorded = STORIES[0].read_text()
    assert replay(recorded.replace("n1                leader", "n2                leader")) == recorded
    with pytest.raises(ValueError, match="is not a command"):
        replay(recorded.replace("> logs", "> log"))
