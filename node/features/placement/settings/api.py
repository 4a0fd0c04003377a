"""The operation that shows the cluster's settings, and compares the members' configuration files with them."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import msgspec

from consensus.state.read.view import ReadTxn
from node.access import Action
from node.cluster.calls import peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.cluster.settings import SettingValues, applied_settings, current_settings, initial_settings
from node.config.schema import Config
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest
from node.schemas.base import NoArguments, Schema

CONFIG_KEYS = {"default_copies": "cluster.default_copies", "gc_grace_seconds": "gc.grace_seconds"}  # By field.


class MemberSettings(Schema, frozen=True):
    """The values in one member's configuration.

    `leader_keys` has a hash of each key that controllers use, but that stays in the file because it restricts or audits
    what the management API can do.
    """

    member: str
    region: str
    values: SettingValues
    leader_keys: dict[str, str]

    @classmethod
    def from_config(cls, config: Config) -> MemberSettings:
        """Return the reply of the member that has this configuration."""
        leader_keys = {
            "audit.otlp_endpoint": config.audit.otlp_endpoint,
            "outbound.allowed_networks": sorted(config.outbound.allowed_networks),
            "outbound.allowed_networks_for_projects": sorted(config.outbound.allowed_networks_for_projects),
            "storage.backup_destinations": sorted(config.storage.backup_destinations),
        }
        hashes = {key: hashlib.sha256(msgspec.json.encode(value)).hexdigest() for key, value in leader_keys.items()}
        return cls(config.node.name, config.node.region, SettingValues.from_config(config), hashes)


class IgnoredKey(Schema, frozen=True):
    """A key of a member's configuration that has no effect. `field` is its replacement in ClusterSettings."""

    member: str
    key: str
    field: str
    configured: float
    effective: float


class SettingsReport(Schema, frozen=True):
    """The settings that are in effect.

    Attributes:
        initial: The values of the fields that ClusterSettings leaves out, or null until the cluster has recorded them.
        differing_keys: The configuration keys of which the leader's value applies, and on which the members disagree.
        unchecked_members: The members that are unreachable.
    """

    effective: SettingValues
    initial: SettingValues | None
    ignored_keys: tuple[IgnoredKey, ...]
    differing_keys: tuple[str, ...]
    unchecked_members: tuple[str, ...]


@peer_call("settings", needs_store=False)
async def configured_settings(services: Services, request: NoArguments) -> MemberSettings:
    """Return the values in the member's configuration."""
    return MemberSettings.from_config(services.config)


@operation("GET", "/cluster/settings", Action.INSPECT)
async def get_cluster_settings(services: Services, _: ApiRequest) -> SettingsReport:
    """Get the cluster-wide settings, and the keys of the members' configuration files that are ignored or differ."""
    replies = await query_members(services.config, services.cluster)
    members = [reply for reply in replies if isinstance(reply, MemberSettings)]

    def report(txn: ReadTxn) -> SettingsReport:
        return SettingsReport(
            effective=current_settings(services.config, txn),
            initial=initial_settings(txn),
            ignored_keys=tuple(key for member in members for key in ignored_keys(member, txn)),
            differing_keys=_differing_keys(members),
            unchecked_members=tuple(reply.member for reply in replies if isinstance(reply, UnreachableMember)),
        )

    return await services.read(report)


async def query_members(config: Config, cluster: ClusterClient) -> list[MemberSettings | UnreachableMember]:
    """Return the configured values of all members, starting with this one."""
    others = await cluster.call_others(configured_settings, NoArguments())
    return [MemberSettings.from_config(config), *others]


def ignored_keys(member: MemberSettings, txn: ReadTxn) -> list[IgnoredKey]:
    """Return the keys that the member sets to no effect, and those whose default hides another initial value."""
    initial = initial_settings(txn)
    if initial is None:
        return []
    applied = applied_settings(txn)
    current = initial.overridden_by(applied)
    defaults = SettingValues.from_config(Config())

    ignored = []
    for field, key in CONFIG_KEYS.items():
        configured = getattr(member.values, field)
        effective = getattr(current, field)
        is_set = configured != getattr(defaults, field)
        hides_initial_value = getattr(applied, field) is None and configured != effective
        if is_set or hides_initial_value:
            ignored.append(IgnoredKey(member.member, key, field, configured, effective))
    return ignored


def _differing_keys(members: Sequence[MemberSettings]) -> tuple[str, ...]:
    own, *others = members
    differing = []
    for key, own_hash in own.leader_keys.items():
        if any(other.leader_keys.get(key, own_hash) != own_hash for other in others):
            differing.append(key)
    return tuple(differing)
