"""The list of all features. One line registers a feature.

Importing this module is fast, because it loads only the declarations. `node.features.loaded` loads the server's code.
"""

from importlib import import_module

from node.features.declaration import Feature

PACKAGES = (
    "content.catalog",
    "content.history",
    "content.resources",
    "placement.copies",
    "placement.gc",
    "placement.replication",
    "identity.access",
    "identity.anomalies",
    "identity.audit",
    "security.admission",
    "security.advisories",
    "security.scanning",
    "lifecycle.promotion",
    "lifecycle.retention",
    "lifecycle.rules",
    "lifecycle.webhooks",
    "registries.mirrors",
    "registries.upstreams",
    "operations.backup",
    "operations.divergence",
    "operations.drills",
    "operations.enrollment",
    "operations.etcd",
    "operations.faults",
    "operations.members",
    "operations.regions",
)

FEATURES: tuple[Feature, ...] = tuple(import_module(f"node.features.{name}.feature").FEATURE for name in PACKAGES)
COMMANDS = tuple(command for feature in FEATURES for command in feature.commands)
