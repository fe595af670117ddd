"""Computes sums, rates and quantiles from a node's `/metrics`, as Prometheus would. PURE.

Counters and histograms accumulate from the node's start. So `Readings`, which is one scrape, describes the
node's whole life, and `Delta`, the difference between two scrapes, describes what it does now.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass

Labels = frozenset[tuple[str, str]]  # names with their values


class Readings:
    """A node's `/metrics` at one moment, `at` on the monotonic clock."""

    def __init__(self, text: str, at: float) -> None:
        # `raftkv status` and its relatives read no metrics, and should not wait for this import.
        from prometheus_client.parser import text_string_to_metric_families

        self.at = at
        self._samples: dict[str, list[tuple[Labels, float]]] = {}
        for family in text_string_to_metric_families(text):
            for sample in family.samples:
                self._samples.setdefault(sample.name, []).append(
                    (frozenset(sample.labels.items()), float(sample.value))
                )

    def sum(self, name: str, **labels: str) -> float | None:
        """Returns the sum of all samples with that name and these labels, or None if there are none."""
        selector = frozenset(labels.items())
        values = [value for sample_labels, value in self._samples.get(name, ()) if selector <= sample_labels]
        return sum(values) if values else None

    def by(self, name: str, label: str, **labels: str) -> dict[str, float]:
        """Like `sum`, but grouped by the values of one label."""
        selector = frozenset(labels.items())
        totals: dict[str, float] = {}
        for sample_labels, value in self._samples.get(name, ()):
            if selector <= sample_labels:
                key = dict(sample_labels).get(label, "")
                totals[key] = totals.get(key, 0.0) + value
        return totals

    def buckets(self, name: str, **labels: str) -> dict[float, float]:
        """Returns a histogram's cumulative count for each upper bound."""
        by_bound = self.by(name + "_bucket", "le", **labels)
        return {float(bound): by_bound[bound] for bound in sorted(by_bound, key=float)}


@dataclass(frozen=True, slots=True)
class Delta:
    """The change between two readings of one node."""

    before: Readings
    after: Readings

    @property
    def seconds(self) -> float:
        return self.after.at - self.before.at

    def rate(self, name: str, **labels: str) -> float:
        """Returns the increase per second. A node that restarted in between counts from 0."""
        increase = self.increase(name, **labels)
        return increase / self.seconds if self.seconds > 0 else 0.0

    def increase(self, name: str, **labels: str) -> float:
        after = self.after.sum(name, **labels) or 0.0
        before = self.before.sum(name, **labels) or 0.0
        return after - before if after >= before else after

    def mean(self, name: str, **labels: str) -> float | None:
        """Returns the mean of a histogram's new values, or None if there were none."""
        count = self.increase(name + "_count", **labels)
        return self.increase(name + "_sum", **labels) / count if count else None

    def quantile(self, share: float, name: str, **labels: str) -> float | None:
        """Returns a quantile of a histogram's new values, or None if there were none. Like Prometheus, it
        interpolates linearly within a bucket."""
        before, after = self.before.buckets(name, **labels), self.after.buckets(name, **labels)
        restarted = any(after[bound] < before.get(bound, 0.0) for bound in after)
        bounds = list(after)
        counts = [after[bound] - (0.0 if restarted else before.get(bound, 0.0)) for bound in bounds]
        return quantile(share, bounds, counts)


def quantile(share: float, bounds: Sequence[float], counts: Sequence[float]) -> float | None:
    """Returns None for an empty histogram. `counts` are cumulative. `bounds` ascend to infinity."""
    if not counts or not counts[-1]:
        return None
    rank = share * counts[-1]
    at = bisect_left(counts, rank)
    lower, below = (bounds[at - 1], counts[at - 1]) if at else (0.0, 0.0)
    if bounds[at] == float("inf"):  # There is no upper end to interpolate towards.
        return lower
    inside = counts[at] - below
    return lower + (bounds[at] - lower) * ((rank - below) / inside if inside else 1.0)
