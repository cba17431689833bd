"""Turns families into the text that Prometheus reads, with prometheus-client."""

from collections.abc import Iterable, Iterator
from itertools import accumulate, chain
from typing import Final, NamedTuple

import trio
from prometheus_client import ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.exposition import choose_encoder

from shoalfs.base.metrics.families import Family
from shoalfs.base.metrics.timings import BOUNDS_S
from shoalfs.base.printable import printable

_BOUNDS: Final = (*map(str, BOUNDS_S), "+Inf")
_END: Final = b"# EOF\n"  # the last line of OpenMetrics; the older text format has none
_PROCESS: Final = ProcessCollector(registry=None)


class _Collector(NamedTuple):
    metrics: list[Metric]

    def collect(self) -> Iterable[Metric]:
        return self.metrics


async def render(families: Iterable[Family], accept: str) -> tuple[str, bytes]:
    """Content type and text, in the format that the header ``accept`` asks for, with the usual ``process_`` metrics.
    Other tasks run after each family, so that no request waits for the whole text."""
    encode, content_type = choose_encoder(accept)
    parts = []
    for metric in chain(_PROCESS.collect(), map(_metric, families)):
        parts.append(encode(_Collector([metric])).removesuffix(_END))
        await trio.lowlevel.checkpoint()
    return content_type, b"".join([*parts, encode(_Collector([]))])


def _metric(family: Family) -> Metric:
    name = f"shoal_{family.name}"
    rows = zip(_label_values(family), family.values.values(), strict=True)
    if family.kind == "histogram":
        histogram = HistogramMetricFamily(name, family.text, labels=family.labels)
        for labels, timing in rows:
            histogram.add_metric(labels, list(zip(_BOUNDS, accumulate(timing.counts), strict=True)), timing.total_s)
        return histogram
    kind = GaugeMetricFamily if family.kind == "gauge" else CounterMetricFamily
    metric = kind(name, family.text, labels=family.labels)
    for labels, value in rows:
        metric.add_metric(labels, value)
    return metric


def _label_values(family: Family) -> Iterator[list[str]]:
    """A path need not be UTF-8, a label must."""
    for key in family.values:
        yield [printable(str(part)) for part in (key if isinstance(key, tuple) else (key,))]
