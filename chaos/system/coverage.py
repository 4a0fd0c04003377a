"""Counts the effects of operations, features and faults. A run in which one of them had no effect fails."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import get_args

from chaos.system import scenario
from chaos.system.history import Call, SystemHistory, WriteKind

_WRITES = get_args(WriteKind)
_READS = ("pull", "pull-blob", "list")
_REFUSALS = {
    ("push", scenario.APP, 412): "refusal by a precondition",
    ("push", scenario.BATCH, 403): "refusal by the quota",
    ("promote", scenario.PRODUCTION, 403): "refusal of a forged signature",
    ("pull", scenario.PRODUCTION, 403): "refusal of an unsigned image",
    ("pull", scenario.HELD, 403): "refusal of a blocked digest",
    ("pull-blob", scenario.VAULT, 403): "refusal by residency",
    ("list", scenario.BASE, 401): "refusal of another project",
    ("corrupt-upload", scenario.BASE, 400): "refusal of a wrong digest",
}
_REVOCATION = "refusal after a revocation"
_EVENTS = {("system:retention", "tag.deleted"): "retention", ("system:upstream", "tag.set"): "cache"}
REQUIRED = (
    *_WRITES,
    *_READS,
    *_REFUSALS.values(),
    _REVOCATION,
    *_EVENTS.values(),
    "upload across regions",
    "garbage collection",
    "mirror",
    "mirror deletion",
    "webhook all",
    "webhook vault",
    "webhook retry",
    "backup",
    "warming",
    "reused bytes",
)


def count_effects(history: SystemHistory, observed: Mapping[str, int]) -> Counter[str]:
    """Add the effects in a history to those that were `observed` elsewhere. A write counts only if it has events."""
    effects = Counter(observed)
    addresses = {event.address for event in history.events}
    for call in history.calls:
        if not call.is_ok:
            effects[_name_failure(call)] += 1
        elif call.kind in _READS or (call.kind in _WRITES and call.address in addresses):
            effects[call.kind if call.stale is None else "stale read"] += 1

    for event in history.events:
        if name := _EVENTS.get((event.actor, event.type)):
            effects[name] += 1
    effects["mirror"] = len(history.mirrored)
    for webhook, cursors in history.deliveries.items():
        effects[f"webhook {webhook}"] = len(cursors)
    return effects


def missing_effects(effects: Mapping[str, int], fault_kinds: Iterable[str]) -> list[str]:
    """Return the required effects that have not occurred."""
    required = [*REQUIRED, *(f"fault {kind}" for kind in fault_kinds)]
    return [name for name in required if not effects.get(name)]


def _name_failure(call: Call) -> str:
    if call.is_unknown:
        return "unknown outcome"
    if call.account == scenario.GUEST:
        return _REVOCATION
    if "Retry shortly" in call.error:
        return "pending verification"
    return _REFUSALS.get((call.kind, call.repository, call.status), "other refusal")
