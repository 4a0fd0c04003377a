"""The `meridian api` command."""

from __future__ import annotations

from collections.abc import Sequence
from typing import BinaryIO
from urllib.parse import parse_qsl

import click
import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.system.text import decode
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.output import show_json


@click.command("api")
@click.argument("endpoint", metavar="PATH")
@click.option(
    "--method",
    "-X",
    type=click.Choice(["GET", "POST", "PUT", "PATCH", "DELETE"], case_sensitive=False),
    metavar="METHOD",
    help="The HTTP method. The default is GET, or POST if there are fields or an input.",
)
@click.option("--raw-field", "-f", "strings", metavar="KEY=TEXT", multiple=True, help="Add a string field.")
@click.option("--field", "-F", "values", metavar="KEY=JSON", multiple=True, help="Add a field of any type.")
@click.option("--input", "file", type=click.File("rb"), help="The file with the JSON body, or - for standard input.")
@pass_client
def api(
    client: ApiClient,
    *,
    endpoint: str,
    method: str | None,
    strings: Sequence[str],
    values: Sequence[str],
    file: BinaryIO | None,
) -> None:
    """Send a request to the management API, and print the response.

    PATH may leave out /api/v1/. The fields form the JSON body. With GET, DELETE or --input, they form the query.

    \b
    Examples:
      meridian api openapi.json
      meridian api 'repositories?limit=10'
      meridian api regions/eu/drain -F seconds=600
    """
    path, _, query_text = endpoint.partition("?")
    if "://" in path or path.startswith("//"):
        raise click.UsageError("PATH cannot name a host; choose the server with --server")
    path = path.removeprefix("/").removeprefix("api/v1/")
    query = parse_qsl(query_text, keep_blank_values=True)
    method = method or ("POST" if strings or values or file else "GET")

    body: object = None
    if file or method in ("GET", "DELETE"):
        query += map(_split_field, (*strings, *values))
    else:
        typed_fields = {key: _parse_value(text) for key, text in map(_split_field, values)}
        body = dict(map(_split_field, strings)) | typed_fields
    if file:
        try:
            body = msgspec.json.decode(decode(file.read(), "--input"))
        except DECODE_ERRORS as error:
            raise click.BadParameter(str(error), param_hint="'--input'") from error

    client.timeout = SLOW_TIMEOUT_SECONDS
    content = client.request(method, path, query, body)
    show_json(client.decode(content, object))


def _split_field(field: str) -> tuple[str, str]:
    key, separator, value = field.partition("=")
    if not separator:
        raise click.UsageError(f"invalid field {field!r}: expected KEY=VALUE")
    return key, value


def _parse_value(text: str) -> object:
    """Return the value of JSON text. Any other text is a string."""
    try:
        return msgspec.json.decode(text)
    except DECODE_ERRORS:
        return text
