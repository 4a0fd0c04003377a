"""The command `meridian admin resume-outbound`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import click

from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.options import can_ask, yes_option
from node.client.output import json_option, show_json, show_table, warn
from node.cluster.outbound_pause import PAUSED_WORK
from node.features.content.resources.api import list_kinds
from node.features.operations.backup.resume import OutboundResumption, resume_outbound
from node.schemas.api import ApiRequest


@click.command("resume-outbound")
@click.option("--dry-run", is_flag=True, help="Only list the tags that mirrors would change.")
@yes_option
@pass_client
@json_option
def resume(client: ApiClient, *, dry_run: bool, yes: bool, as_json: bool) -> None:
    """Let a restored cluster write to other systems.

    After `meridian backup restore`, mirrors, webhooks, audit exports, scheduled backups and scheduled drills wait for
    this command. Do not run it after a rehearsal.

    The command first compares each mirror with its target, and lists the tags that have changed there since the backup.
    The mirror would move those back. To keep one, push its newer image to this cluster first.

    \b
    Example:
      meridian admin resume-outbound
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    backup = client.call(resume_outbound, OutboundResumption(dry_run=True)).backup
    conflicts = list(_mirror_conflicts(client)) if backup else []
    if conflicts and not as_json:
        click.echo("Mirrors would change these tags in their targets:")
        show_table(["mirror", "image", "from", "to"], conflicts)
        click.echo("To keep a tag, push its newer image to this cluster first.")

    resumes = bool(backup) and not dry_run
    if resumes:
        if not (yes or can_ask()):
            raise click.UsageError("nothing was changed: add --yes to confirm, or --dry-run to see the consequences")
        if not yes:
            click.confirm(f"Start the {PAUSED_WORK} of backup {backup}?", abort=True, err=True)
        client.call(resume_outbound, OutboundResumption())

    if as_json:
        show_json({"backup": backup, "resumed": resumes, "conflicts": conflicts})
    elif not backup:
        click.echo("nothing is paused")
    else:
        click.echo(f"{PAUSED_WORK} {'are resumed' if resumes else 'stay paused (dry run)'}")


def _mirror_conflicts(client: ApiClient) -> Iterator[dict[str, str]]:
    """Use the paths of the API, because a build may leave out the feature that has mirrors."""

    def get(path: str, after: str | None = None) -> dict[str, Any]:
        response = client.request("GET", path, [("after", after)] if after else [], None)
        return client.decode(response, dict[str, Any])

    if all(kind.name != "Mirror" for kind in client.call(list_kinds, ApiRequest()).items):
        return

    for mirror in get("mirrors")["items"]:
        name = mirror["name"]
        page: dict[str, Any] = {"next": ""}
        while page["next"] is not None:
            page = get(f"mirrors/{name}/conflicts", page["next"])
            for item in page["items"]:
                yield {"mirror": name, "image": item["image"], "from": item["found"], "to": item["wanted"] or "deleted"}
        if page["error"]:
            warn(f"the target of the mirror {name} was not compared completely: {page['error']}")
