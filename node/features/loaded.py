"""The server parts of all enabled features. Only entry points may import this module.

Importing it loads the features' server code. The fork server does so once, so no process imports a feature later.
"""

from node.features.enabled import FEATURES
from node.resources.kinds import KindCatalog

PARTS = tuple(feature.server_parts() for feature in FEATURES)

KINDS = tuple(kind for parts in PARTS for kind in parts.kinds)
INTERNAL_KINDS = tuple(kind for parts in PARTS for kind in parts.internal_kinds)
KIND_CATALOG = KindCatalog(KINDS, INTERNAL_KINDS)
CONTROLLERS = tuple(controller for parts in PARTS for controller in parts.controllers)
OPERATIONS = tuple(operation for parts in PARTS for operation in parts.operations)
PAGES = tuple(group for parts in PARTS for group in parts.pages)
METRICS = tuple(metric for parts in PARTS for metric in parts.metrics)
GATEWAY_HOOKS = tuple(parts.gateway_hooks for parts in PARTS if parts.gateway_hooks)
PEER_CALLS = tuple(call for parts in PARTS for call in parts.peer_calls)
IMPACT_CHECKS = tuple(check for parts in PARTS for check in parts.impact_checks)
