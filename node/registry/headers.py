"""Meridian's own headers in the OCI API, which both its handlers and the client for other registries use."""

from __future__ import annotations

from datetime import datetime

import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.model.tag_order import UNDATED
from consensus.state.commands.base import MAX_TIME_MS

INCOMPLETE_HEADER = "Meridian-Incomplete"  # Marks a list that lacks the tags of an unavailable upstream.

IMPORT_HEADER = "Meridian-Import"  # An import sends it when it checks which manifests the registry has.

MIRROR_HEADER = "Meridian-Mirror"  # A mirror sends it, so that the target's mirrors do not pass its changes on.
MIRROR_KIND = "Mirror"

TAG_TIME_HEADER = "Meridian-Tag-Time"
UNKNOWN = "unknown"
# The start of 2013, before which there were no container images. Reproducible builds claim 1970, 1980, 2000 or 2010.
EARLIEST_MS = 1_356_998_400_000


def parse_time(text: object) -> int | None:
    """Parse an RFC 3339 time or "unknown". Return UNDATED for an impossible time, and None for any other value."""
    if text == UNKNOWN:
        return UNDATED
    try:
        parsed = msgspec.convert(text, datetime)
    except DECODE_ERRORS:
        return None
    if parsed.tzinfo is None:
        return None
    time_ms = round(1000 * parsed.timestamp())
    return time_ms if EARLIEST_MS <= time_ms <= MAX_TIME_MS else UNDATED
