from tests.stories.replay import STORIES, replay

for story in STORIES:
    story.write_text(replay(story.read_text()))
