"""The `meridian audit anomalies` command."""

import click

from node.client.api import ApiClient
from node.client.connection import pass_client
from node.client.output import row_of, show_json, show_table
from node.features.identity.anomalies.api import AnomalyQuery, list_anomalies


@click.command("anomalies")
@pass_client
@click.option("--json", "as_json", is_flag=True, help="Print the events as JSON.")
def anomalies(client: ApiClient, *, as_json: bool) -> None:
    """List the unusual activity that the cluster has detected, newest first."""
    found = [*client.items(list_anomalies, AnomalyQuery())]
    rows = [row_of(each, signal=each.resource.partition("/")[0], reason=each.detail) for each in found]
    if not (found or as_json):
        return click.echo("Nothing has been reported. By default, reports start after 7 days of learning.", err=True)
    return show_json(found) if as_json else show_table(("time", "signal", "reason"), rows)
