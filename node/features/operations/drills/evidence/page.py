"""Renders the page of the evidence with the console's templates and style sheet. It loads nothing and has no script."""

from __future__ import annotations

from pathlib import Path

from node.console.rendering import STATIC_FILES, load_templates
from node.features.identity.audit.checkpoints import AuditCheckpoint
from node.features.operations.drills.evidence.files import REPORTS_DIRECTORY, Evidence
from node.features.operations.drills.history import recovery_charts

_DIRECTORY = Path(__file__).parent


def render_page(evidence: Evidence, checkpoint: AuditCheckpoint) -> bytes:
    """Return the content of `index.html`."""
    templates = load_templates([_DIRECTORY, _DIRECTORY.with_name("templates")], {})
    page = templates.get_template("page").render(
        evidence=evidence,
        checkpoint=checkpoint,
        charts=recovery_charts(evidence.runs),
        reports=REPORTS_DIRECTORY,
        style=STATIC_FILES["console.css"].decode(),
    )
    return page.encode()
