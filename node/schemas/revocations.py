"""How the API, the CLI and the console report a revocation that some members have not confirmed."""

from __future__ import annotations

from collections.abc import Collection

UNCONFIRMED_HEADER = "meridian-unconfirmed"  # The names of those members, separated by commas.
BLOCKED_HEADER = "Meridian-Blocked"  # In the refusal of a blocked manifest, with its reason. Caches obey it.


def parse_unconfirmed(header: str) -> set[str]:
    """Return the names in the header's value, which may be empty."""
    return set(header.replace(",", " ").split())


def describe_unconfirmed(members: Collection[str]) -> str:
    """Return the explanation for a user, as sentences of which the first starts in lower case."""
    verb = "has" if len(members) == 1 else "have"
    return (
        f"the change is stored, but {', '.join(sorted(members))} {verb} not confirmed it. The old access may still "
        "allow reads there. A member applies the change by itself as soon as it reaches the cluster again."
    )
