"""Mutations that each disable one guard of the planner or of its callers. The simulation must detect them all."""

from __future__ import annotations

from types import ModuleType

from chaos.simulation.copies import CopyWorld
from chaos.simulation.mutations.patches import Patch, edited
from replication.placement import planner


def _edit(target: type | ModuleType, name: str, old: str, new: str) -> Patch:
    return edited(target, name, [(old, new)])


COPY_GUARDS: dict[str, Patch] = {
    "a push with one copy has a warning": _edit(CopyWorld, "_push", "not has_warning", "True"),
    "a remaining copy is verified": _edit(
        CopyWorld, "_verified", "store in self._intact(blob) and self._layout.is_readable([store])", "True"
    ),
    "a denied region is no target": _edit(planner, "plan_copies", " if member.region not in denied", ""),
    "a denied copy is dropped": _edit(planner.Layout, "exclusion", "Exclusion.DENIED", "Exclusion.LIMITED_ROLE"),
    "copies go to distinct regions": _edit(planner, "_candidates", "len(regions) < copies", "False"),
    "members that share a store are one copy": _edit(
        planner, "_candidates", "{member.store for member in counted}", "counted"
    ),
    "a drained region is not the only source": _edit(
        planner, "_candidates", "layout.drained_sources(stores) or regions <= layout.drained", "False"
    ),
    "the kept copies are in distinct regions": _edit(
        planner, "_one_region_after_another", "*first_of_region.values(), ", ""
    ),
}
