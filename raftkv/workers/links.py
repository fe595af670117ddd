"""The connected workers and their metrics.

Each request is counted by the process that responds to it. The node polls its workers at scrape time. If a
worker dies, the counters keep its last report.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from dataclasses import replace
from time import monotonic

from raftkv.api.telemetry.causes import Causes
from raftkv.metrics import Requests, RequestTimes, Sample
from raftkv.workers.batches import Link
from raftkv.workers.frames import Counted


class Links:
    def __init__(self) -> None:
        self.processes: dict[Link, int] = {}  # each worker's process ID
        self.last_report: dict[Link, float] = {}  # the monotonic time of each worker's last report
        self._reports: dict[Link, Counted] = {}  # each worker's last report
        self._requests: dict[tuple[str, str], RequestTimes] = {}  # totals of workers that exited
        self._counters: dict[tuple[str, ...], Sample] = {}  # the same, by name and labels

    @property
    def count(self) -> int:
        return len(self._reports)

    def add(self, link: Link, process: int) -> None:
        self.processes[link] = process
        self.last_report[link] = monotonic()
        self._reports[link] = Counted(0, [], [], [])

    def remove(self, link: Link) -> None:
        del self.processes[link], self.last_report[link]
        counted = self._reports.pop(link)
        for name, times in requests_of(counted).items():
            self._requests.setdefault(name, RequestTimes()).merge(times)
        for sample in counted.samples:
            if sample.counter:
                key = sample.name, *sample.labels.values()
                before = self._counters.get(key)
                value = sample.value + (0 if before is None else before.value)
                self._counters[key] = replace(sample, value=value)

    async def gather(self, causes: Causes) -> None:
        """Polls all workers, which updates `requests` and `samples`. Their cause counts are added to
        `causes`: each worker forgets small ones, so a sum of their counters could decrease."""
        links = list(self._reports)
        for link, counted in zip(links, await asyncio.gather(*(link.count() for link in links)), strict=True):
            if counted is None:
                continue
            for cause in counted.causes:
                causes.add(*cause)
            if link in self._reports:
                self._reports[link] = counted
                self.last_report[link] = monotonic()

    async def requests_in_flight(self, causes: Causes) -> int:
        """Returns the number of requests in flight in all workers. `causes` is passed to `gather`."""
        await self.gather(causes)
        return int(sum(sample.value for sample in self.samples() if sample.name == "http_requests_in_flight"))

    def requests(self) -> list[Requests]:
        return [self._requests, *map(requests_of, self._reports.values())]

    def samples(self) -> Iterator[Sample]:
        yield from self._counters.values()
        for counted in self._reports.values():
            yield from counted.samples


def counted(number: int, requests: Requests, samples: Iterable[Sample], causes: Causes) -> Counted:
    """Builds a worker's metrics report."""
    return Counted(
        number,
        [
            (route, method, dict(times.statuses), times.buckets, times.seconds)
            for (route, method), times in requests.items()
        ],
        list(samples),
        causes.take(),
    )


def requests_of(counted: Counted) -> dict[tuple[str, str], RequestTimes]:
    by_route = {}
    for route, method, statuses, buckets, seconds in counted.requests:
        times = by_route[route, method] = RequestTimes()
        times.statuses.update(statuses)
        times.buckets, times.seconds = buckets, seconds
    return by_route
