"""The declaration of the `admission` feature."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.security.admission import gate, impact, metrics, pages
    from node.features.security.admission.api import get_admission, preview_admission, preview_admission_draft
    from node.features.security.admission.kinds import ADMISSION_POLICY

    return ServerParts(
        kinds=(ADMISSION_POLICY,),
        impact_checks=(impact.CHECK, impact.SCANNERS_CHECK),
        operations=(get_admission, preview_admission, preview_admission_draft),
        metrics=metrics.METRICS,
        pages=(pages.PAGES,),
        gateway_hooks=gate.gateway_hooks,
    )


FEATURE = Feature(server_parts=_server_parts)
