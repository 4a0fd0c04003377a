"""The release of this build, and the cluster versions that it supports.

The cluster version is replicated, as in etcd. It determines which commands and resource kinds the log may carry and
which schema the state has. See docs/contributing/internals/upgrades.md.
"""

RELEASE = "1.0.0rc4"  # In the normal form of PEP 440.
SEMANTIC_VERSION = RELEASE.replace(".dev", "-dev.").replace("rc", "-rc.")  # For Helm and SARIF, which require SemVer.
INITIAL_CLUSTER_VERSION = 15  # The version of an empty state, and the lowest one that this build supports.
MAX_CLUSTER_VERSION = 21  # Each version above the initial one needs an entry in `consensus.db.upgrades.UPGRADES`.
# The release that introduced each cluster version.
FIRST_RELEASES = {15: "1.0.0rc2"} | dict.fromkeys(range(16, 21), "1.0.0rc3") | {21: "1.0.0rc4"}
SECOND_COPY_VERSION = 16  # From this version on, one command can record several copies of a blob.
FIRST_BLOB_VERSION = 16  # From this version on, one entry records a blob and opens a write intent.
SAFE_DEFAULTS_VERSION = 17  # From this version on, backups are whole or fail, and access ends with its source.
OUTSIDE_SERVICES_VERSION = 18  # From this version on, caches fetch lazily, and outside services have more settings.
SCHEDULED_DRILLS_VERSION = 19  # From this version on, drills have schedules and evidence, and regions can be warmed.
PULLS_AND_TRANSFERS_VERSION = 20  # From this version on, transfers have causes, and changes record their key.
UNDO_OVER_QUOTA_VERSION = 20  # From this version on, no quota refuses the undo of a deletion.
BOUNDED_UNDO_VERSION = 21  # From this version on, only an administrator's undo may exceed twice a quota.
REPEATED_TAG_VERSION = 21  # From this version on, setting a tag to its own target counts as setting it.
HASHED_KEY_VERSION = 21  # From this version on, the hash of an event covers its key.
REPOSITORY_ATTACHMENTS_VERSION = 21  # From this version on, a deleted repository's images remember their attachments.
CACHED_BLOCKS_VERSION = 21  # From this version on, a cache asks whether its upstream has blocked a digest.
HANDOVER_VERSION = 21  # From this version on, a leaving member hands over its pulls and audit records.
BATCHED_COPIES_VERSION = 21  # From this version on, small blobs are sent in batches, and a manifest records its copies.
ATTACHED_RENEWALS_VERSION = 21  # From this version on, the heartbeats of an idle log carry the renewals of leases.
LARGE_VEX_VERSION = 21  # From this version on, a VexSource can have more than 500,000 characters.

CONVERTIBLE_CLUSTER_VERSION = 11  # The version of 1.0.0rc1, whose data `meridian admin convert` takes.
CONVERT_ADVICE = (  # The remedy for data or a configuration from before the initial cluster version.
    "If it is from 1.0.0rc1, stop the node and run `meridian admin convert`. See docs/how-to/convert-from-rc1.md"
)
