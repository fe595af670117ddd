"""A blocking `with` block ends as the asynchronous one would, and a blocking method has its own examples."""

import asyncio
from contextlib import asynccontextmanager

from raftkv.client.wrappers import _Block, reading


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


def test_the_examples_of_a_blocking_method_need_no_event_loop() -> None:
    async def get(client) -> bytes:
        """async with client.lock("a"): await client.put("a", (await client.get("b")).value)"""

    assert reading(get).__doc__ == 'with client.lock("a"): client.put("a", client.get("b").value)'
