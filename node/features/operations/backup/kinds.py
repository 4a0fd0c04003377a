"""The resource kind `BackupSchedule`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta

from consensus.model.globs import RepositoryGlob
from consensus.model.history import DAY_SECONDS, MAX_SECONDS
from consensus.model.policy import RegionName
from consensus.model.spec import ResourceSpec, since
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import ReadTxn
from consensus.version import SAFE_DEFAULTS_VERSION
from node.features.operations.backup.scope import BackupScope
from node.resources.kinds import KindGroup, ResourceKind, Secret
from node.schemas.resources import StateSource


class BackupSchedule(ResourceSpec, frozen=True):
    """A backup that the cluster takes at an interval, and whenever this resource changes."""

    destination: Annotated[
        str,
        Meta(pattern="^(/|(s3|az|gs)://)", max_length=1024, examples=["s3://backups/meridian"]),
        Meta(
            description="An s3://, az:// or gs:// URL, or a directory. One of the members that list it in "
            "storage.backup_destinations takes the backup. All of those must see the same directory."
        ),
    ]
    interval_seconds: Annotated[
        int, Meta(ge=60, le=MAX_SECONDS), Meta(description="The time between the starts of two backups.")
    ] = DAY_SECONDS
    keep: Annotated[
        int,
        Meta(ge=1, le=1000),
        Meta(description="The number of this schedule's backups to keep."),
        Meta(title="Backups to keep"),
    ] = 7
    region: Annotated[
        RegionName | None,
        Meta(
            description="The region of the destination, for residency rules. Without it, the rules must allow the "
            "region of every voter."
        ),
    ] = None
    passphrase: Annotated[
        Secret,
        Meta(description="The passphrase that encrypts the destination. It is required unless without_secrets is set."),
    ] = ""
    without_secrets: Annotated[
        bool,
        Meta(description="Whether to leave out passwords, access keys and the secrets of resources."),
        since(SAFE_DEFAULTS_VERSION),
    ] = False
    except_repositories: Annotated[
        tuple[RepositoryGlob, ...],
        Meta(max_length=64, description="The repositories whose blobs are left out."),
        since(SAFE_DEFAULTS_VERSION),
    ] = ()

    def scope(self, txn: ReadTxn, standalone_regions: Iterable[str]) -> BackupScope:
        """Return the scope of the backups, which is the same on every member."""
        regions = set(standalone_regions)
        if self.region:
            regions = {self.region}
        elif membership := get_membership(txn):
            regions = {member.region for member in membership.members if member.role == "voter"} or regions
        return BackupScope(tuple(sorted(regions)), self.except_repositories, self.without_secrets)


BACKUP_SCHEDULE = ResourceKind(
    "BackupSchedule",
    BackupSchedule,
    group=KindGroup.CLUSTER,
    max_count=16,
    secret_scope=("destination",),
    related=("BackupSchedule",),
    state=StateSource("backup-schedules", items_field="schedules"),
    main_fields=("destination", "interval", "keep", "passphrase"),
)
