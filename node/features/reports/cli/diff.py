"""The command `meridian image diff`."""

from __future__ import annotations

from collections.abc import Callable

import click

from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.output import json_option, printable, short_digest, show_json
from node.client.references import parse_image
from node.features.reports.changes import Differences, FindingChange, LayerChange, ValueChange
from node.features.reports.diff import ComparisonQuery, ImageComparison, compare_images
from node.units import format_size


@click.command("diff")
@click.argument("old", metavar="OLD_REF")
@click.argument("new", metavar="NEW_REF")
@click.option("--platform", default="", metavar="OS/ARCH", help="Compare this platform of an index.")
@pass_client
@json_option
def diff(client: ApiClient, old: str, new: str, platform: str, as_json: bool) -> None:
    """Compare two images by layers, size, configuration, packages and findings.

    The images can be in different repositories. For indexes, the command lists the platforms that differ, and compares
    the first of them in detail. Packages and findings are unknown until both images have been scanned.

    \b
    Examples:
      meridian image diff team/app:1.0 team/app:1.1
      meridian image diff prod/app:live team/app:1.1 --platform linux/arm64
    """
    old_repository, old_reference = parse_image(client, old)
    repository, reference = parse_image(client, new)
    query = ComparisonQuery(str(repository), str(reference), str(old_reference), str(old_repository), platform)
    client.timeout = SLOW_TIMEOUT_SECONDS
    result = client.call(compare_images, query)
    if as_json:
        show_json(result)
        return

    _show_images(result)
    _show_part("Layers", result.layers, _format_layer)
    _show_part("Configuration", result.configuration, _format_value)
    _show_part("Packages", result.packages, _format_value)
    _show_part("Findings", result.findings, _format_finding)
    if result.findings.state == "unknown":
        click.echo("  `meridian image scan` shows what each image lacks, and requests a scan.")


def _show_images(result: ImageComparison) -> None:
    old = result.old
    new = result.new
    click.echo(f"Old:  {old.repository}@{old.digest}")
    click.echo(f"New:  {new.repository}@{new.digest}")
    click.echo(f"Size: {_format_sizes(old.size_bytes, new.size_bytes)}")
    if result.identical:
        click.echo("Both references name the same image.")

    if result.platforms:
        _show_part("Platforms", result.platforms, lambda change: change.name)
        compared = printable(" with ".join(dict.fromkeys((old.platform, new.platform))))
        click.echo(f"\nThe rest compares only {compared}. Choose another platform with --platform.")
        click.echo(f"Size: {_format_sizes(old.platform_size_bytes, new.platform_size_bytes)}")


def _show_part[T: (LayerChange, ValueChange, FindingChange)](
    title: str, part: Differences[T], describe: Callable[[T], str]
) -> None:
    click.echo(f"\n{title}: {part.summary}")
    for change in part.changes or ():
        click.echo(printable(f"  {change.change:<12}{describe(change)}").rstrip())
    for note in part.notes:
        click.echo(printable(f"  note: {note}"))


def _format_sizes(old_bytes: int, new_bytes: int) -> str:
    sign = "-" if new_bytes < old_bytes else "+"
    return f"{format_size(old_bytes)} -> {format_size(new_bytes)} ({sign}{format_size(abs(new_bytes - old_bytes))})"


def _format_layer(layer: LayerChange) -> str:
    return f"{short_digest(layer.digest)}  {format_size(layer.size_bytes):>10}  {layer.command}"


def _format_value(change: ValueChange) -> str:
    values = [value or '""' for value in (change.old, change.new) if value is not None]
    return f"{change.name}: {' -> '.join(values)}"


def _format_finding(finding: FindingChange) -> str:
    return f"{finding.id} ({finding.severity}) in {finding.package} {finding.version}"
