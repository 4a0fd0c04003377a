"""The rule that a field of a singleton, such as ClusterSettings, is reset only by an explicit `null`.

A singleton has unrelated settings that different people change. If a document could omit them, a snippet about scans
would shorten the rollback window. All specs in this module are in the form of documents.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

Spec = dict[str, Any]


def omitted_fields(current: Spec, given: Spec) -> Iterator[str]:
    """Yield the path of each field that is set in `current`, and that `given` neither sets nor resets."""
    for name, value in current.items():
        if isinstance(value, dict):
            section = given.get(name, {})
            if section is not None:
                yield from (f"{name}.{path}" for path in omitted_fields(value, section))
        elif value is not None and name not in given:
            yield name


def with_resets(current: Spec, wanted: Spec) -> Spec:
    """Return the spec of a document that replaces `current` with `wanted`."""
    spec = dict.fromkeys(current) | wanted
    for name, value in current.items():
        if isinstance(value, dict) and isinstance(wanted.get(name), dict):
            spec[name] = with_resets(value, wanted[name])
    return spec


def without_resets(given: Spec, defaults: Spec) -> Spec:
    """Return a spec without its null fields. Those that `defaults` lacks stay, so that validation can report them."""
    spec = {name: value for name, value in given.items() if value is not None or name not in defaults}
    for name, value in spec.items():
        if isinstance(value, dict) and isinstance(defaults.get(name), dict):
            spec[name] = without_resets(value, defaults[name])
    return spec
