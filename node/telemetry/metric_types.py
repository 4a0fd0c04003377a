"""The types with which metrics are declared as module constants.

The fork server imports modules before a process has its metric files. A declaration therefore creates its
`prometheus_client` object on first use. A label value is never a repository, a digest or anything else that a client
chooses.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Mapping, Sequence
from importlib import import_module
from itertools import product
from typing import TYPE_CHECKING, Any

from node.telemetry import metric_files

if TYPE_CHECKING:
    import prometheus_client  # noqa: F401 (the base classes below name it in strings)
    from prometheus_client.metrics import MetricWrapperBase


_CREATION = threading.Lock()


class Metric[C: "MetricWrapperBase"]:
    """A declaration. `labels` maps each label to the values whose series start at zero.

    Such series let `increase()` see their first event. The values are `()` if only the run time knows them, as with the
    names of resources, or if they come from a higher package, in which case `node.gateway.initial_metrics` has them.
    """

    def __init__(self, name: str, help_text: str, labels: Mapping[str, Sequence[str]], **options: Any) -> None:
        self._name = name
        self._help_text = help_text
        self._labels = labels
        self._options = options
        self._collector: C | None = None

    @property
    def collector(self) -> C:
        """The library's object, with its initial series."""
        if self._collector is None:
            with _CREATION:
                self._collector = self._collector or self._create()
        return self._collector

    def labels(self, /, *values: str, **values_by_name: str) -> C:
        """Return the series with these label values, given in order or by name. A new series starts at zero."""
        return self.collector.labels(*values, **values_by_name)

    def _create(self) -> C:
        metric_files.open_files()  # This must precede the import.
        library_type = getattr(import_module("prometheus_client"), type(self).__name__)
        collector: C = library_type(self._name, self._help_text, tuple(self._labels), **self._options)
        if self._labels:
            for values in product(*self._labels.values()):
                collector.labels(*values)
        metric_files.COLLECTORS.append(collector)
        return collector


class Counter(Metric["prometheus_client.Counter"]):
    """A counter, whose name ends in `_total`. Each keyword argument is a label with its initial values."""

    def __init__(self, name: str, help_text: str, /, **labels: Sequence[str]) -> None:
        super().__init__(name, help_text, labels)

    def inc(self, amount: float = 1) -> None:
        """Increase a counter that has no labels."""
        self.collector.inc(amount)


class Histogram(Metric["prometheus_client.Histogram"]):
    """A histogram with the upper bounds `buckets`. Each keyword argument is a label with its initial values."""

    def __init__(self, name: str, help_text: str, buckets: Sequence[float], /, **labels: Sequence[str]) -> None:
        super().__init__(name, help_text, labels, buckets=buckets)

    def observe(self, value: float) -> None:
        """Add a value to a histogram that has no labels."""
        self.collector.observe(value)


class Gauge(Metric["prometheus_client.Gauge"]):
    """A gauge. The node reports the most recent value of any process, or with `summed`, the sum over its processes."""

    def __init__(self, name: str, help_text: str, *labels: str, summed: bool = False) -> None:
        mode = "livesum" if summed else "livemostrecent"
        super().__init__(name, help_text, dict.fromkeys(labels, ()), multiprocess_mode=mode)

    def set(self, value: float) -> None:
        """Set a gauge that has no labels."""
        self.collector.set(value)

    def replace_series(self, values: Mapping[str, float], others: float = math.nan) -> None:
        """Set a gauge that has one label to `values`, which are keyed by label value, and its other series to `others`.

        The shared files cannot delete a series, so NaN stands for that, and a scrape leaves it out.
        """
        series = dict(values)
        for family in self.collector.collect():
            for sample in family.samples:
                for label in sample.labels.values():
                    series.setdefault(label, others)

        for label, value in series.items():
            self.labels(label).set(value)
