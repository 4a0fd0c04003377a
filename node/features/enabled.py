"""The list of all features, from which the gateways and the maintenance process take what they run."""

from __future__ import annotations

from node.features.content.catalog import FEATURE as CATALOG
from node.features.content.history import FEATURE as HISTORY
from node.features.content.resources import FEATURE as RESOURCES
from node.features.identity.access import FEATURE as ACCESS
from node.features.identity.anomalies import FEATURE as ANOMALIES
from node.features.identity.audit import FEATURE as AUDIT
from node.features.lifecycle.promotion import FEATURE as PROMOTION
from node.features.lifecycle.retention import FEATURE as RETENTION
from node.features.lifecycle.rules import FEATURE as RULES
from node.features.lifecycle.webhooks import FEATURE as WEBHOOKS
from node.features.operations.backup import FEATURE as BACKUP
from node.features.operations.divergence import FEATURE as DIVERGENCE
from node.features.operations.drills import FEATURE as DRILLS
from node.features.operations.enrollment import FEATURE as ENROLLMENT
from node.features.operations.etcd import FEATURE as MIGRATION
from node.features.operations.faults import FEATURE as FAULTS
from node.features.operations.members import FEATURE as CLUSTER
from node.features.operations.regions import FEATURE as REGIONS
from node.features.placement.copies import FEATURE as BLOB_SAFETY
from node.features.placement.gc import FEATURE as GC
from node.features.placement.replication import FEATURE as REPLICATION
from node.features.registries.mirrors import FEATURE as MIRRORS
from node.features.registries.upstreams import FEATURE as UPSTREAMS
from node.features.security.admission import FEATURE as ADMISSION
from node.features.security.advisories import FEATURE as ADVISORIES
from node.features.security.scanning import FEATURE as SCANNING

FEATURES = (
    ACCESS,
    ADMISSION,
    ADVISORIES,
    ANOMALIES,
    AUDIT,
    BACKUP,
    BLOB_SAFETY,
    CATALOG,
    CLUSTER,
    DIVERGENCE,
    DRILLS,
    ENROLLMENT,
    FAULTS,
    GC,
    HISTORY,
    MIGRATION,
    MIRRORS,
    PROMOTION,
    REGIONS,
    REPLICATION,
    RESOURCES,
    RETENTION,
    RULES,
    SCANNING,
    UPSTREAMS,
    WEBHOOKS,
)

KINDS = tuple(kind for feature in FEATURES for kind in feature.kinds)
CONTROLLERS = tuple(controller for feature in FEATURES for controller in feature.controllers)
OPERATIONS = tuple(operation for feature in FEATURES for operation in feature.operations)
PEER_CALLS = tuple(call for feature in FEATURES for call in feature.peer_calls)
