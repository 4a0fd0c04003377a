"""The check whether any feed has an id. Only the leader has an index, so this searches the text of the feeds."""

import asyncio
import gzip
import io
from collections.abc import Sequence

from consensus.model.names import Digest, RepositoryName
from consensus.model.project_limits import ADVISORY_REPOSITORY
from node.access import SystemCaller
from node.errors import BlobUnknown, RegionDenied
from node.features.security.inspection.advisories.parts import DECODING_ERRORS, ID, MAX_UNPACKED_PART_BYTES
from node.features.security.inspection.model import MAX_PART_BYTES
from node.features.security.scanning.coverage import CoverageGap
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.purposes import Purpose, Requester
from node.telemetry.audit import no_audit
from replication.stores import StoreError

MAX_SECONDS = 5.0

_REPOSITORY = RepositoryName(ADVISORY_REPOSITORY)
_REQUESTER = Requester(Purpose.SCAN, SystemCaller("search"), no_audit)


async def check_id(services: Services, vulnerability: str, parts: Sequence[str]) -> list[CoverageGap]:
    """Return a gap unless one of these parts of feeds has the id or alias. This takes at most MAX_SECONDS."""
    try:
        async with asyncio.timeout(MAX_SECONDS):
            is_known = bool(ID.match(vulnerability)) and await _is_in_any(services, vulnerability, parts)
    except (TimeoutError, StoreError, BlobUnknown, RegionDenied, *DECODING_ERRORS):
        return [CoverageGap("unknown_id", f"this member could not check whether a loaded feed knows {vulnerability}")]
    return [] if is_known else [CoverageGap("unknown_id", f"no loaded feed knows the id {vulnerability}")]


async def _is_in_any(services: Services, vulnerability: str, parts: Sequence[str]) -> bool:
    digests = [Digest.parse(part) for part in parts]
    grants = [await services.registry.checks.authorize_read(_REQUESTER, _REPOSITORY, blob=digest) for digest in digests]
    await services.this_member.fetch(digests)

    for grant in grants:
        if await _is_in_part(services, vulnerability, await services.this_member.read_blob(grant, MAX_PART_BYTES)):
            return True
    return False


async def _is_in_part(services: Services, vulnerability: str, part: bytes) -> bool:
    """Unpack the part in the thread for slow reads, so that searches cannot crowd out pulls."""

    def search(_: object) -> bool:
        with gzip.open(io.BytesIO(part)) as file:
            text = file.read(MAX_UNPACKED_PART_BYTES)
        return f'"{vulnerability}"'.lower().encode() in text.lower()

    return await read_in_background(services, search)
