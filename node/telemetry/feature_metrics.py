"""The types with which a feature declares its metrics as module constants.

The fork server imports features before a process has its metric files. A declaration therefore creates its
`prometheus_client` object on first use.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from itertools import product
from typing import TYPE_CHECKING

from node.telemetry.metrics import metrics, replace_series

if TYPE_CHECKING:
    import prometheus_client


class Counter:
    """A counter, whose name ends in `_total`.

    Each keyword argument is a label, with the values whose series start at zero so that `increase()` sees their first
    event. Pass `()` for values that are known only at run time, such as the names of resources.
    """

    def __init__(self, name: str, help_text: str, /, **labels: Sequence[str]) -> None:
        self._name = name
        self._help_text = help_text
        self._labels = labels

    @cached_property
    def collector(self) -> prometheus_client.Counter:
        """The library's counter, with its initial series."""
        created = metrics().of_features  # This must precede the import.
        import prometheus_client

        counter = prometheus_client.Counter(self._name, self._help_text, tuple(self._labels))
        if self._labels:
            for values in product(*self._labels.values()):
                counter.labels(*values)
        created.append(counter)
        return counter

    def labels(self, /, *values: str, **values_by_name: str) -> prometheus_client.Counter:
        """Return the series with these label values, given in order or by name. A new series starts at zero."""
        return self.collector.labels(*values, **values_by_name)

    def inc(self, amount: float = 1) -> None:
        """Increase a counter that has no labels."""
        self.collector.inc(amount)


class Gauge:
    """A gauge. The node reports the most recent value of any process, or with `summed`, the sum over its processes."""

    def __init__(self, name: str, help_text: str, *labels: str, summed: bool = False) -> None:
        self._name = name
        self._help_text = help_text
        self._labels = labels
        self._summed = summed

    @cached_property
    def collector(self) -> prometheus_client.Gauge:
        """The library's gauge."""
        created = metrics().of_features  # This must precede the import.
        import prometheus_client

        gauge = prometheus_client.Gauge(
            self._name, self._help_text, self._labels, multiprocess_mode="livesum" if self._summed else "livemostrecent"
        )
        created.append(gauge)
        return gauge

    def labels(self, /, *values: str, **values_by_name: str) -> prometheus_client.Gauge:
        """Return the series with these label values, given in order or by name."""
        return self.collector.labels(*values, **values_by_name)

    def set(self, value: float) -> None:
        """Set a gauge that has no labels."""
        self.collector.set(value)

    def replace_series(self, values: Mapping[str, float]) -> None:
        """Set a gauge that has one label to `values`, which are keyed by label value, and remove its other series."""
        replace_series(self.collector, values)
