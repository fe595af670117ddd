"""A blocking `with` block ends as the asynchronous one would."""

import asyncio
from contextlib import asynccontextmanager

from raftkv.client.wrappers import _Block


class NoFindings(Exception):
    def __len__(self) -> int:
        return 0


async def test_an_exception_that_is_false_still_fails_its_block() -> None:
    """A queue would otherwise delete the job as done."""
    outcomes = []

    @asynccontextmanager
    async def job():
        try:
            yield
            outcomes.append("done")
        except NoFindings:
            outcomes.append("failed")

    block = _Block(job())
    await asyncio.create_task(block.enter())
    await block.leave(NoFindings())

    assert outcomes == ["failed"]
