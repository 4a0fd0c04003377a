"""Lists the tags that admission policies would block if they were enforced, for `meridian apply --dry-run`.

The impact of a dry run counts only the verdicts that change, within a time limit. This list is complete, and also
covers a policy that is unchanged.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import click
import msgspec

from node.client.api import ApiClient, ApiError, RequestFailed
from node.client.output import show_table, warn
from node.schemas.resources import ResourceChange, ResourceDocument
from node.units import format_count


class BlockedTags(msgspec.Struct):
    """One or more pages of `POST /admission-preview`. `checked` counts the pairs of a tag and a policy."""

    checked: int = 0
    items: list[dict[str, Any]] = []
    warnings: list[str] = []
    next: str | None = None


def find_blocked_tags(client: ApiClient, changes: Sequence[ResourceChange]) -> BlockedTags | None:
    """Check the admission policies of a dry run. Return None if it has none, or after a warning if a check fails."""
    policies = [change.after for change in changes if change.kind == "AdmissionPolicy" and change.after]
    if not policies:
        return None

    try:
        pages = [page for policy in policies for page in _pages(client, policy)]
    except (ApiError, RequestFailed) as error:
        warn(f"the tags that the admission policies would block cannot be listed: {error.message}")
        return None

    return BlockedTags(
        checked=sum(page.checked for page in pages),
        items=[image for page in pages for image in page.items],
        warnings=sorted({warning for page in pages for warning in page.warnings}),
    )


def show_blocked_tags(blocked: BlockedTags) -> None:
    """Print the number of blocked tags, and a row for each violation."""
    rows = []
    for image in blocked.items:
        reference = f"{image['repository']}:{image['tag']}"
        rows += [violation | {"image": reference} for violation in image["violations"]]

    tags = format_count(len({row["image"] for row in rows}), "tag")
    checks = format_count(blocked.checked, "check")
    click.echo(f"if enforced, these admission policies would block {tags} in total, after {checks}")
    if rows:
        show_table(("image", "policy", "mode", "reason"), rows)
    for warning in blocked.warnings:
        warn(warning)


def _pages(client: ApiClient, policy: ResourceDocument) -> Iterator[BlockedTags]:
    after: str | None = ""
    while after is not None:
        draft = {"project": policy.project, "name": policy.name, "spec": policy.spec, "after": after}
        response = client.request("POST", "admission-preview", (), draft)
        page = client.decode(response, BlockedTags)
        yield page
        after = page.next
