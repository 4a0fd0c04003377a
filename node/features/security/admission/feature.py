"""The declaration of the `admission` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.security.admission import gate, impact, metrics, pages
    from node.features.security.admission.api import get_admission, preview_admission, preview_admission_draft
    from node.features.security.admission.blocks import pages as block_pages
    from node.features.security.admission.blocks.api import block_image, unblock_image
    from node.features.security.admission.kinds import ADMISSION_POLICY

    return ServerParts(
        kinds=(ADMISSION_POLICY,),
        impact_checks=(impact.CHECK, impact.SCANNERS_CHECK),
        operations=(get_admission, preview_admission, preview_admission_draft, block_image, unblock_image),
        metrics=metrics.METRICS,
        pages=(pages.PAGES, block_pages.PAGES),
        gateway_hooks=gate.gateway_hooks,
    )


FEATURE = Feature(
    commands=(
        CliCommand("image block", f"{__package__}.blocks.cli:block", "Stop all pulls of an image in every region."),
        CliCommand("image unblock", f"{__package__}.blocks.cli:unblock", "Allow pulls of a blocked image again."),
    ),
    server_parts=_server_parts,
)
