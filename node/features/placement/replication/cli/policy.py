"""The `meridian replication policy` commands, which explain the replication policy."""

from __future__ import annotations

import click

from consensus.model.policy import DurabilityRule
from node.client.api import NOT_READY, ApiClient
from node.client.connection import pass_client
from node.client.output import json_option, show_json, show_table
from node.client.references import parse_image
from node.features.placement.replication.api import explain_replication_policy
from node.features.placement.replication.cli.progress import (
    platforms_suffix,
    uncached_platforms_line,
    unmatched_platforms_line,
)
from node.features.placement.replication.schemas import PolicyExplanation, RegionPlacement
from node.schemas.images import ImageQuery
from node.units import format_duration, format_size
from replication.reports import PullStatsReport

_PLACEMENT_COLUMNS = ["region", "role", "rules", "priority", "deadline", "state", "missing"]


@click.group("policy")
def policy() -> None:
    """Show which regions must, or must not, store which images.

    The replication policy is the combination of all resources of the kinds ReplicationRule, ResidencyRule,
    BandwidthLimit, DurabilityRule and PullOnlyRule. Change it with `meridian apply` and
    `meridian delete`.
    """


@policy.command("explain")
@click.argument("image", metavar="REF")
@pass_client
@json_option
def explain(client: ApiClient, image: str, as_json: bool) -> None:
    """Explain how the policy applies to an image.

    REF is REPOSITORY:TAG or REPOSITORY@DIGEST. Shows which regions must store the image, which rules require it, and
    whether each region has it.

    Exits with code 3 if a required region is missing part of the image, or if a rule requires more copies than there
    are regions that may store the image.

    \b
    Example:
      meridian replication policy explain team/app:v1.0
    """
    repository, reference = parse_image(client, image)
    result = client.call(explain_replication_policy, ImageQuery(repository=str(repository), reference=str(reference)))
    if as_json:
        show_json(result)
    else:
        click.echo(f"{result.repository}@{result.digest}: {result.blobs} blobs, {format_size(result.size_bytes)}")
        show_table(_PLACEMENT_COLUMNS, list(map(_placement_row, result.regions)))
        if result.durability:
            regions = ", ".join(result.durable_regions) or "none"
            click.echo(f"{_durability_line(result.durability)}; this image is complete in: {regions}")
        for placement in result.regions:
            if placement.unmatched_platforms:
                click.echo(unmatched_platforms_line(placement.region, placement.unmatched_platforms))
            for stats in placement.pull_stats:
                click.echo(f"{placement.region}: {_prefetch_line(stats)}")
        if result.uncached_platforms:
            click.echo(uncached_platforms_line(result.uncached_platforms))
        for rule in result.unsatisfiable_rules:
            click.echo(f"rule {rule!r} requires more copies than there are regions that may store the image")

    _warn_unconfirmed(result)
    incomplete = any(placement.role == "required" and placement.state != "complete" for placement in result.regions)
    click.get_current_context().exit(NOT_READY if incomplete or result.unsatisfiable_rules else 0)


def _prefetch_line(stats: PullStatsReport) -> str:
    """Describe whether the next image with a similar tag will be prefetched, and why."""
    similar = f"like {stats.tags}"
    if stats.platform:
        similar += f" for {stats.platform}"
    if not stats.pushes:
        return f"not prefetched: no image {similar} has been replaced since tracking began"

    pulled = f"{stats.pulled} of the last {stats.pushes} pushes {similar} were pulled in this region"
    usual = f", half of them within {format_duration(stats.median_delay_seconds)}" if stats.pulled else ""
    if stats.wait_seconds is None:
        return f"not prefetched: {pulled}{usual}"
    wait = f" after {format_duration(stats.wait_seconds)} unless a newer image is pushed" if stats.wait_seconds else ""
    return f"prefetched{wait}: {pulled}{usual}"


def _durability_line(durability: DurabilityRule) -> str:
    patterns = " ".join(durability.repositories)
    if not durability.wait_on_push:
        return f"copies of each layer of {patterns}: {durability.copies}"
    seconds = format_duration(durability.deadline_seconds)
    return f"pushes to {patterns} wait up to {seconds} for copies in {durability.copies} regions"


def _placement_row(placement: RegionPlacement) -> dict[str, object]:
    missing = f"{placement.missing_blobs} blobs, {format_size(placement.missing_bytes)}"
    return {
        "region": placement.region,
        "role": placement.role.replace("_", "-"),
        "rules": " ".join(placement.rules) or None,
        "priority": placement.priority if placement.role == "required" else None,
        "deadline": format_duration(placement.deadline_seconds),
        "state": placement.state + platforms_suffix(placement.platforms),
        "missing": missing if placement.missing_blobs else None,
    }


def _warn_unconfirmed(result: PolicyExplanation) -> None:
    if not result.confirmed:
        click.echo("cannot confirm that this node's copy of the policy is the latest version", err=True)
