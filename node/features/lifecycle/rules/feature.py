"""The declaration of the `rules` feature."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.lifecycle.rules import impact, metrics, pages
    from node.features.lifecycle.rules.api import get_repository_rules, list_quotas
    from node.features.lifecycle.rules.controller import CONTROLLER
    from node.features.lifecycle.rules.kinds import KINDS

    return ServerParts(
        kinds=KINDS,
        impact_checks=(impact.TAG_RULES_CHECK, impact.QUOTAS_CHECK),
        controllers=(CONTROLLER,),
        operations=(list_quotas, get_repository_rules),
        metrics=metrics.METRICS,
        pages=(pages.PAGES,),
    )


FEATURE = Feature(server_parts=_server_parts)
