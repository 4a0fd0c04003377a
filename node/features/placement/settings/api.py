"""The operation that shows the cluster's settings, and compares the members' configuration files."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import msgspec

from node.access import Action
from node.cluster.calls import peer_call
from node.cluster.client import UnreachableMember
from node.cluster.settings import current_settings
from node.config.schema import Config
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest
from node.schemas.base import NoArguments, Schema


class MemberSettings(Schema, frozen=True):
    """The values in one member's configuration.

    `leader_keys` has a hash of each key that controllers use, but that stays in the file because it restricts or audits
    what the management API can do.
    """

    member: str
    region: str
    leader_keys: dict[str, str]

    @classmethod
    def from_config(cls, config: Config) -> MemberSettings:
        """Return the reply of the member that has this configuration."""
        leader_keys = {
            "audit.otlp_endpoint": config.audit.otlp_endpoint,
            "outbound.allowed_networks": sorted(config.outbound.allowed_networks),
            "outbound.allowed_networks_for_projects": sorted(config.outbound.allowed_networks_for_projects),
        }
        hashes = {key: hashlib.sha256(msgspec.json.encode(value)).hexdigest() for key, value in leader_keys.items()}
        return cls(config.node.name, config.node.region, hashes)


class SettingValues(Schema, frozen=True):
    """The settings that decide how blobs are kept."""

    default_copies: int
    gc_grace_seconds: float


class SettingsReport(Schema, frozen=True):
    """The settings that are in effect.

    Attributes:
        differing_keys: The configuration keys of which the leader's value applies, and on which the members disagree.
        unchecked_members: The members that are unreachable.
    """

    effective: SettingValues
    differing_keys: tuple[str, ...]
    unchecked_members: tuple[str, ...]


@peer_call("settings", needs_store=False)
async def configured_settings(services: Services, request: NoArguments) -> MemberSettings:
    """Return the values in the member's configuration."""
    return MemberSettings.from_config(services.config)


@operation("GET", "/cluster/settings", Action.INSPECT)
async def get_cluster_settings(services: Services, _: ApiRequest) -> SettingsReport:
    """Get the cluster-wide settings, and the keys of the members' configuration files that differ."""
    replies = await services.cluster.call_others(configured_settings, NoArguments())
    others = [reply for reply in replies if isinstance(reply, MemberSettings)]
    settings = await services.read(current_settings)
    return SettingsReport(
        effective=SettingValues(settings.default_copies, settings.gc_grace_seconds),
        differing_keys=_differing_keys(MemberSettings.from_config(services.config), others),
        unchecked_members=tuple(reply.member for reply in replies if isinstance(reply, UnreachableMember)),
    )


def _differing_keys(own: MemberSettings, others: Sequence[MemberSettings]) -> tuple[str, ...]:
    differing = []
    for key, own_hash in own.leader_keys.items():
        if any(other.leader_keys.get(key, own_hash) != own_hash for other in others):
            differing.append(key)
    return tuple(differing)
