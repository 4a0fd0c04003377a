"""The admission verdicts on the images to which a rollback would point its tags.

They only cause warnings, because the user may be about to change the policy, or may want pulls to stop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.manifests import TagMove
from consensus.state.read.view import ReadTxn
from node.management.reads import read_in_background
from node.management.services import Services

VERDICT_SECONDS = 3.0  # For all images together. A rollback is urgent, so it does not wait long for scans.
CONCURRENT_VERDICTS = 32

_Image = tuple[RepositoryName, Digest]


async def admission_warnings(services: Services, moves: Sequence[TagMove]) -> list[str]:
    """Return a warning or "" for each move. The verdicts are those that pulls get."""
    checks = services.registry.checks
    warnings: dict[_Image, str] = {}

    def find_unknown(txn: ReadTxn) -> dict[_Image, bool]:
        """Return the images that need a verdict, and whether each is stored."""
        images = dict.fromkeys((move.repository, move.target) for move in moves if move.target)
        return {image: txn.resolve(*image) is not None for image in images if checks.needs_verdict(txn, *image)}

    async def check(image: _Image) -> None:
        warnings[image] = await checks.pull_warning(*image, _name(image))

    unknown = await read_in_background(services, find_unknown)
    for image, is_stored in unknown.items():
        reason = "has no verdict yet" if is_stored else "gets its verdict only once it is restored"
        warnings[image] = f"an admission policy may refuse pulls, because {_name(image)} {reason}"

    stored = [image for image, is_stored in unknown.items() if is_stored]
    with suppress(TimeoutError):
        async with asyncio.timeout(VERDICT_SECONDS):
            for start in range(0, len(stored), CONCURRENT_VERDICTS):
                await asyncio.gather(*map(check, stored[start : start + CONCURRENT_VERDICTS]))
    return [warnings.get((move.repository, move.target), "") if move.target else "" for move in moves]


def _name(image: _Image) -> str:
    repository, digest = image
    return f"{repository}@{digest.algorithm}:{digest.hex[:12]}"
