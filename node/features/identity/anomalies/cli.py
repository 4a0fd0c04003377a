"""The `meridian audit anomalies` command."""

import click

from node.client.api import ApiClient
from node.client.connection import pass_client
from node.client.output import format_age, row_of, show_json, show_table
from node.features.identity.anomalies.api import AnomalyQuery, list_anomalies


@click.command("anomalies")
@pass_client
@click.option("--json", "as_json", is_flag=True, help="Print the events as JSON.")
def anomalies(client: ApiClient, *, as_json: bool) -> None:
    """List the unusual activity that the cluster has detected, newest first."""
    found = list(client.items(list_anomalies, AnomalyQuery()))
    if as_json:
        show_json(found)
    elif found:
        rows = [
            row_of(event, time=format_age(event.time), signal=event.resource.partition("/")[0], reason=event.detail)
            for event in found
        ]
        show_table(("time", "signal", "reason"), rows)
    else:
        click.echo("Nothing has been reported. By default, reports start after 7 days of learning.", err=True)
