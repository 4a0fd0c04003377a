"""The list of all features. One line registers a feature.

Importing this module is fast, because it loads only the declarations. `node.features.loaded` loads the server's code.
"""

from importlib import import_module

from node.features.declaration import Feature

# The OpenAPI document lists kinds and operations in this order.
PACKAGES = (
    "identity.access",
    "security.admission",
    "security.advisories",
    "identity.anomalies",
    "identity.audit",
    "operations.backup",
    "operations.convert",
    "placement.copies",
    "content.catalog",
    "operations.members",
    "operations.divergence",
    "operations.dns",
    "operations.drills",
    "operations.enrollment",
    "operations.faults",
    "placement.gc",
    "content.history",
    "reports",
    "placement.intents",
    "operations.etcd",
    "external.mirrors",
    "identity.projects",
    "identity.pulls",
    "lifecycle.promotion",
    "operations.regions",
    "placement.replication",
    "lifecycle.repositories",
    "placement.residency",
    "placement.scrub",
    "placement.settings",
    "content.resources",
    "lifecycle.retention",
    "lifecycle.rules",
    "security.scanning",
    "external.imports",
    "external.upstreams",
    "lifecycle.usage",
    "operations.warming",
    "lifecycle.webhooks",
)

FEATURES: tuple[Feature, ...] = tuple(import_module(f"node.features.{name}.feature").FEATURE for name in PACKAGES)
COMMANDS = tuple(command for feature in FEATURES for command in feature.commands)
