"""The settings that apply to the whole cluster (decision 58).

A setting has the value in the `ClusterSettings` resource, or otherwise its initial value. The leader records the
initial values once, from the members' configuration files (`node.features.placement.settings`). That record is an
internal resource, so neither `delete` nor `apply --prune` removes it. Until it exists, a member uses its own file.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Annotated

import msgspec
from msgspec import Meta

from consensus.model import rules
from consensus.model.rules import DefaultQuota
from consensus.model.spec import ResourceSpec
from consensus.state.read.rows import ResourceRows
from consensus.state.read.view import ReadTxn
from node.config.schema import Config
from node.schemas.base import Schema

SETTINGS_KIND = rules.SETTINGS_KIND
INITIAL_SETTINGS_KIND = "InitialSettings"
SETTINGS_KINDS = (SETTINGS_KIND, INITIAL_SETTINGS_KIND)


class ClusterSettings(ResourceSpec, frozen=True, kw_only=True):
    """The settings of the whole cluster.

    If `default_copies` or `gc_grace` is left out, it has its initial value, which the cluster took from the
    members' configuration files when it was created. Unless those files said otherwise, that is two copies and one day.
    """

    default_copies: Annotated[
        Annotated[int, Meta(ge=1, le=32)] | None,
        Meta(
            description="The number of regions to which blobs are copied if no DurabilityRule matches "
            "their repository. 1 switches default copies off."
        ),
    ] = None
    gc_grace_seconds: Annotated[
        Annotated[float, Meta(ge=0, le=10 * 365 * 86400)] | None,
        Meta(
            description="The time after which garbage collection deletes a blob that no manifest references. "
            "0 disables garbage collection."
        ),
        Meta(title="Delay of garbage collection"),
    ] = None
    default_quota: Annotated[
        DefaultQuota | None,
        Meta(
            description="The limits of each project, with or without a Project resource, unless a Quota lists "
            "`PROJECT/**`."
        ),
    ] = None
    require_project: Annotated[
        bool, Meta(description="Whether a Project resource must exist before anything is added to its repositories.")
    ] = False


class SettingValues(Schema, frozen=True):
    """A value for every field of ClusterSettings that has an initial value."""

    default_copies: int
    gc_grace_seconds: float

    @classmethod
    def from_config(cls, config: Config) -> SettingValues:
        """Return the values in a node's configuration."""
        return cls(config.cluster.default_copies, config.gc.grace_seconds)

    @classmethod
    def safest(cls, candidates: Collection[SettingValues]) -> SettingValues:
        """Return the most copies and the longest grace period. A grace period of 0 never ends."""
        grace_periods = [values.gc_grace_seconds for values in candidates]
        return cls(
            default_copies=max(values.default_copies for values in candidates),
            gc_grace_seconds=max(grace_periods, key=lambda seconds: seconds or math.inf),
        )

    def overridden_by(self, spec: ClusterSettings) -> SettingValues:
        """Return these values with the fields that the resource sets."""
        return SettingValues(
            default_copies=self.default_copies if spec.default_copies is None else spec.default_copies,
            gc_grace_seconds=self.gc_grace_seconds if spec.gc_grace_seconds is None else spec.gc_grace_seconds,
        )

    def capped_by_grace(self, seconds: float) -> float:
        """Return `seconds`, or the grace period if that is shorter and garbage collection is enabled."""
        return min(seconds, self.gc_grace_seconds or math.inf)


def current_settings(config: Config, txn: ReadTxn) -> SettingValues:
    """Return the values that are in effect."""
    initial = initial_settings(txn) or SettingValues.from_config(config)
    return initial.overridden_by(applied_settings(txn))


def applied_settings(txn: ReadTxn) -> ClusterSettings:
    """Return the resource, or an empty one if it does not exist."""
    return txn.compiled((SETTINGS_KIND,), decode_settings)


def initial_settings(txn: ReadTxn) -> SettingValues | None:
    """Return the initial values, or None if they have not been recorded yet."""
    return txn.compiled((INITIAL_SETTINGS_KIND,), _decode_initial)


def decode_settings(rows: ResourceRows) -> ClusterSettings:
    """Decode the stored resource, or return an empty one if there is no row."""
    specs = (msgspec.json.decode(spec, type=ClusterSettings) for _, _, spec in rows)
    return next(specs, ClusterSettings())


def _decode_initial(rows: ResourceRows) -> SettingValues | None:
    return next((msgspec.json.decode(spec, type=SettingValues) for _, _, spec in rows), None)
