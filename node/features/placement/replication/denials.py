"""The check that a residency rule denies only regions that exist. A misspelled denial would keep nothing out."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from consensus.errors import InvalidPolicy
from consensus.model.policy import RESIDENCY_KIND, ResidencyRule
from consensus.state.read.cluster import get_membership
from consensus.state.read.rows import ResourceRows
from consensus.state.read.view import ReadTxn
from node.auth.join_tokens import stored_tokens

# The kinds that send layers to a `region` that needs no member. The region of a Mirror must have one.
DESTINATION_KINDS = ("BackupSchedule", "ExternalScanner")


class _Destination(msgspec.Struct):
    region: str | None = None


def check_new_denials(before: ResourceRows, after: ResourceRows, txn: ReadTxn) -> None:
    """Check the regions that a change adds to `denied_regions`. The rows include those of DESTINATION_KINDS.

    A standalone node accepts any region, because it has no members to compare with.

    Raises:
        InvalidPolicy: no member, join token, backup schedule or scanner has one of the regions.
    """
    added = set(_denials(after)) - set(_denials(before))
    membership = get_membership(txn) if added else None
    if membership is None:
        return

    known = {member.region for member in membership.members}
    known |= {token.region for token in stored_tokens(txn).values() if not token.has_expired}
    known |= set(_destination_regions(after))
    known.discard("")

    unknown = [(name, region) for name, region in added if region not in known]
    if unknown:
        name, region = min(unknown)
        raise InvalidPolicy(
            f"{RESIDENCY_KIND} {name} denies the unknown region {region}; the known regions are "
            f"{', '.join(sorted(known))}. Correct the name, or use `allowed_regions` to exclude regions that join later"
        )


def _denials(rows: ResourceRows) -> Iterator[tuple[str, str]]:
    """Yield the name of each residency rule with each of its `denied_regions`."""
    for kind, name, spec in rows:
        if kind == RESIDENCY_KIND:
            rule = msgspec.json.decode(spec, type=ResidencyRule)
            yield from ((name, region) for region in rule.denied_regions)


def _destination_regions(rows: ResourceRows) -> Iterator[str]:
    for kind, _, spec in rows:
        if kind in DESTINATION_KINDS:
            yield msgspec.json.decode(spec, type=_Destination).region or ""
