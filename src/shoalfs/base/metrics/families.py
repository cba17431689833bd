"""Family: the values of one metric at one moment. Pure."""

from collections.abc import Iterator, Mapping
from typing import Any, Literal, NamedTuple

from shoalfs.base.metrics.timings import Timing


class Family(NamedTuple):
    """One metric with its values.

    ``name`` lacks "shoal_" in front, and a counter's "_total". ``values`` are numbers, or the timings of a histogram,
    by the value of the label; with none or several labels, by a tuple.
    """

    kind: Literal["gauge", "counter", "histogram"]
    name: str
    text: str
    values: Mapping[Any, Any]
    labels: tuple[str, ...]


def gauge(name: str, text: str, values: float | Mapping[Any, float], *labels: str) -> Family:
    return Family("gauge", name, text, dict(values) if isinstance(values, Mapping) else {(): values}, labels)


def counter(name: str, text: str, values: float | Mapping[Any, float], *labels: str) -> Family:
    return gauge(name, text, values, *labels)._replace(kind="counter")


def histogram(name: str, text: str, values: Timing | Mapping[Any, Timing], *labels: str) -> Family:
    return Family("histogram", name, text, dict(values) if isinstance(values, Mapping) else {(): values}, labels)


def timed(name: str, what: str, timings: Mapping[Any, Timing], *labels: str) -> Iterator[Family]:
    """Durations and errors of ``what``. A kind that has not occurred has no histogram yet, but 0 errors: Prometheus
    sees no increase in a counter that first appears with 1."""
    occurred = {kind: timing for kind, timing in timings.items() if any(timing.counts)}
    yield histogram(f"{name}_seconds", f"Duration of {what}.", occurred, *labels)
    yield counter(f"{name}_errors", f"Failed {what}.", {kind: one.errors for kind, one in timings.items()}, *labels)
