"""The settings that apply to the whole cluster, which are in the `ClusterSettings` resource (decision 58)."""

import math
from ipaddress import ip_network
from typing import Annotated

import msgspec
from msgspec import Meta

from consensus.model import rules
from consensus.model.globs import RepositoryGlob
from consensus.model.history import HistorySettings
from consensus.model.rules import DefaultQuota
from consensus.model.spec import ResourceSpec, choices_from, since
from consensus.state.read.rows import ResourceRows
from consensus.state.read.view import ReadTxn
from consensus.version import SAFE_DEFAULTS_VERSION

SETTINGS_KIND = rules.SETTINGS_KIND

_GIB = 1024**3


class ScannerSettings(ResourceSpec, frozen=True):
    """The settings of the built-in scanner."""

    repositories: Annotated[
        Annotated[tuple[RepositoryGlob, ...], Meta(max_length=64)] | None,
        Meta(description="The repositories to scan on push. The default is all, once the cluster has advisories."),
    ] = None
    store_sbom: Annotated[bool, Meta(description="Whether to attach a CycloneDX SBOM to each scanned image.")] = True
    timeout_seconds: Annotated[float, Meta(ge=1, le=86_400, description="The time limit for one image.")] = 900
    max_memory_bytes: Annotated[
        int, Meta(ge=_GIB // 4, le=1024 * _GIB, description="The memory limit of the scanning process.")
    ] = 2 * _GIB
    max_unpacked_bytes: Annotated[
        int,
        Meta(ge=1024, le=2**50, description="The limit on the uncompressed size of one image."),
        Meta(title="Maximum size of an unpacked image"),
    ] = 50 * _GIB
    max_advisory_age_seconds: Annotated[
        int,
        Meta(ge=1, le=10**9, description="The age at which advisories are reported as stale. No image is refused."),
    ] = 5 * 86_400


class UpgradeSettings(ResourceSpec, frozen=True):
    """The operator's control over the cluster version. By default, the version is raised automatically."""

    hold: Annotated[
        bool,
        Meta(description="Whether to keep the current cluster version, so that upgraded members can be rolled back."),
        Meta(title="Hold the cluster version"),
    ] = False


class AnomalySettings(ResourceSpec, frozen=True):
    """The settings for the detection of unusual activity."""

    enabled: Annotated[bool, Meta(description="Whether to learn from activity and report what is unusual.")] = True
    learning_seconds: Annotated[
        int,
        Meta(ge=0, le=90 * 86_400, description="How long activity is observed before it counts as normal."),
        Meta(title="Learning period"),
    ] = 7 * 86_400
    ignored_principals: Annotated[
        tuple[str, ...],
        Meta(max_length=256, description="Principals that are never reported, such as `robot:mirror`."),
        choices_from("subjects"),
        Meta(title="Ignored accounts"),
    ] = ()


class AccessSettings(ResourceSpec, frozen=True):
    """The limits on credentials."""

    max_key_lifetime_seconds: Annotated[
        Annotated[int, Meta(ge=1, le=10 * 366 * 86_400)] | None,
        Meta(description="The age at which every robot key and personal access token expires, also an existing one."),
        Meta(title="Longest lifetime of a key"),
    ] = None
    provider_key_lifetime_seconds: Annotated[
        int,
        Meta(ge=0, le=10 * 366 * 86_400),
        Meta(
            description="The age at which a robot key expires if the user of an identity provider created it. A "
            "change also applies to existing keys. 0s means never."
        ),
        Meta(title="Lifetime of the robot keys of a provider's users"),
        since(SAFE_DEFAULTS_VERSION),
    ] = 90 * 86_400
    local_password_networks: Annotated[
        Annotated[tuple[Annotated[str, Meta(max_length=49)], ...], Meta(max_length=64)] | None,
        Meta(
            description="The address ranges, such as `10.1.0.0/16`, from which local users' passwords and their "
            "sessions work. An empty list turns local passwords off. The default is all addresses."
        ),
    ] = None

    def __post_init__(self) -> None:
        for network in self.local_password_networks or ():
            try:
                ip_network(network)
            except ValueError as error:
                raise ValueError(f"local_password_networks must have ranges such as 10.1.0.0/16: {error}") from None


class ClusterSettings(ResourceSpec, frozen=True, kw_only=True):
    """The settings of the whole cluster, such as the default copies and quota, scans, and the rollback window.

    A document must have every field that is set now, so that a change of one setting cannot reset another. `null`
    resets a field or a section to its default.
    """

    default_copies: Annotated[
        int,
        Meta(ge=1, le=32),
        Meta(
            description="The number of regions to which blobs are copied if no DurabilityRule matches "
            "their repository. 1 switches default copies off."
        ),
    ] = 2
    gc_grace_seconds: Annotated[
        float,
        Meta(ge=0, le=10 * 365 * 86400),
        Meta(
            description="The time after which garbage collection deletes a blob that no manifest references. "
            "0s disables garbage collection."
        ),
        Meta(title="Delay of garbage collection"),
    ] = 86_400.0
    default_quota: Annotated[
        DefaultQuota | None,
        Meta(description="The limits of each project, with or without a Project resource, unless it has a Quota."),
    ] = None
    require_project: Annotated[
        bool, Meta(description="Whether a Project resource must exist before anything is added to its repositories.")
    ] = False
    access: Annotated[AccessSettings, Meta(description="The limits on credentials.")] = AccessSettings()
    history: Annotated[HistorySettings, Meta(description="How long deleted images and events are kept.")] = (
        HistorySettings()
    )
    scan: Annotated[ScannerSettings, Meta(description="The settings of the built-in scanner.")] = ScannerSettings()
    upgrade: Annotated[UpgradeSettings, Meta(description="When the cluster version is raised.")] = UpgradeSettings()
    anomalies: Annotated[AnomalySettings, Meta(description="The detection of unusual activity.")] = AnomalySettings()

    def capped_by_grace(self, seconds: float) -> float:
        """Return `seconds`, or the grace period if that is shorter and garbage collection is enabled."""
        return min(seconds, self.gc_grace_seconds or math.inf)


def current_settings(txn: ReadTxn) -> ClusterSettings:
    """Return the settings that are in effect."""
    return txn.compiled((SETTINGS_KIND,), decode_settings)


def decode_settings(rows: ResourceRows) -> ClusterSettings:
    """Decode the stored resource, or return the defaults if there is no row."""
    specs = (msgspec.json.decode(spec, type=ClusterSettings) for _, _, spec in rows)
    return next(specs, ClusterSettings())
