"""The `meridian webhook` commands, which show the deliveries of webhooks, test them, and replay events."""

from __future__ import annotations

import click

from consensus.model.projects import qualified_name
from node.client.api import ApiClient
from node.client.connection import pass_client
from node.client.output import format_age, json_option, row_of, show_json, show_table
from node.features.content.resources.options import project_option, resolve_name
from node.features.lifecycle.webhooks import api

TEST_TIMEOUT_SECONDS = 90.0  # Longer than any webhook's `timeout_seconds`.

_project_option = project_option("The project to which the webhook belongs.")


@click.group("webhook")
def webhook() -> None:
    """Inspect and test webhooks, and replay events.

    A webhook is a resource of the kind Webhook, which you create with `meridian apply`. `meridian get webhooks` shows
    the state of each one.
    """


@webhook.command("history")
@click.argument("name")
@_project_option
@pass_client
@json_option
def history(client: ApiClient, name: str, project: str, as_json: bool) -> None:
    """Show the last 100 attempts of a webhook, newest first.

    \b
    Examples:
      meridian webhook history deploy
    """
    attempts = client.call(api.list_webhook_deliveries, _request(name, project)).items
    if as_json:
        show_json(attempts)
        return
    rows = [
        row_of(
            attempt,
            time=format_age(attempt.time),
            result=attempt.error or attempt.status,
            duration=f"{attempt.duration_ms} ms",
        )
        for attempt in attempts
    ]
    show_table(["time", "cursor", "type", "duration", "result", "subject"], rows)


@webhook.command("test")
@click.argument("name")
@_project_option
@pass_client
@json_option
def send_test(client: ApiClient, name: str, project: str, as_json: bool) -> None:
    """Send a webhook.test event now.

    The command fails unless the receiver returns a 2xx status.

    \b
    Examples:
      meridian webhook test deploy
      meridian webhook test deploy --project payments
    """
    client.timeout = TEST_TIMEOUT_SECONDS
    result = client.call(api.send_webhook_test, _request(name, project))
    if as_json:
        show_json(result)
    if result.error:
        raise click.ClickException(f"{result.member} could not deliver the test event of {name}: {result.error}")
    if not as_json:
        click.echo(f"{result.member} sent the test event, and got {result.status} after {result.duration_ms} ms")


@webhook.command("replay")
@click.argument("name")
@_project_option
@click.option("--after", metavar="CURSOR", required=True, help='The last event that is not sent, or "latest".')
@pass_client
@json_option
def replay(client: ApiClient, name: str, project: str, after: str, as_json: bool) -> None:
    """Send past events again, or skip pending ones.

    The webhook continues with the first matching event after the cursor. `meridian events` lists the cursors.

    \b
    Examples:
      meridian webhook replay deploy --after 4711
      meridian webhook replay deploy --after latest
    """
    project, name = resolve_name(name, project)
    status = client.call(api.replay_webhook, api.ReplayRequest(name, after, project=project))
    if as_json:
        show_json(status)
    else:
        pending = f"{status.pending}+" if status.more_pending else status.pending
        click.echo(f"{qualified_name(project, name)} continues after cursor {status.cursor}; pending events: {pending}")


def _request(name: str, project: str) -> api.WebhookRequest:
    project, name = resolve_name(name, project)
    return api.WebhookRequest(name, project=project)
