"""The warnings about a changed VexSource."""

from __future__ import annotations

import msgspec

from node.features.security.scanning.kinds import VexSource
from node.features.security.scanning.suppression.products import can_match
from node.resources.kinds import Review


async def review_vex_sources(review: Review) -> None:
    """Warn about the statements that can match nothing."""
    for kind, name, spec in sorted(set(review.after) - set(review.before)):
        statements = msgspec.json.decode(spec, type=VexSource).statements()
        unusable = [statement for statement in statements if not can_match(statement)]
        if unusable:
            examples = ", ".join(statement.vulnerabilities[0] for statement in unusable[:3])
            review.warnings.append(
                f"{len(unusable)} of the {len(statements)} statements of {kind} {name} can match nothing, such as "
                f"those about {examples}; name each product by a digest, or by a package URL without a tag"
            )
