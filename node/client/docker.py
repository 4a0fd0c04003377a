"""`docker-credential-meridian`, which gives container tools the logins that `meridian login` has saved.

The protocol is that of https://github.com/docker/docker-credential-helpers: the action is the only argument, the
request is on standard input, and the response or the error is on standard output.
"""

from __future__ import annotations

import json
import sys
from contextlib import closing, suppress
from pathlib import Path

import click
import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.system import atomic_file, clock
from consensus.system.text import read
from node.access import IDENTITY_TOKEN
from node.client.docker_config import NOT_FOUND, docker_config_file
from node.client.logins import DOCKER_PREFIX, SavedLogin, edit_logins, read_logins, require_encryption, server_url
from node.config.loader import environment


class _Entry(msgspec.Struct, rename={"server": "ServerURL", "username": "Username", "secret": "Secret"}):
    server: str
    username: str
    secret: str


def main(arguments: list[str] | None = None) -> None:
    """Run the action in `arguments`, by default those of the program."""
    try:
        match arguments or sys.argv[1:]:
            case ["get"]:
                click.echo(msgspec.json.encode(_get(sys.stdin.read().strip())))
            case ["list"]:
                logins = read_logins()
                used = filter(None, map(logins.for_docker, logins.docker))
                click.echo(json.dumps({login.host: login.username for login in used}))
            case ["store"]:
                _store(msgspec.json.decode(sys.stdin.read(), type=_Entry))
            case ["erase"]:
                host = _host(sys.stdin.read().strip())
                with edit_logins() as logins:
                    logins.detach_docker(host)
            case _:
                raise click.UsageError("usage: docker-credential-meridian get|list|store|erase")
    except (click.ClickException, OSError, *DECODE_ERRORS) as error:
        click.echo(error.message if isinstance(error, click.ClickException) else str(error))
        sys.exit(1)


def _host(server: str) -> str:
    return server.removeprefix("https://").removeprefix("http://").partition("/")[0]


def _get(server: str) -> _Entry:
    """Return a refresh token as the password, which works with every client."""
    if (login := read_logins().for_docker(_host(server))) is None:
        raise click.ClickException(NOT_FOUND)
    if clock.wall_ms() >= login.refresh_ms:
        from node.client.api import ApiClient, ApiUnavailable, RequestFailed

        # If the node is unavailable, the tool reports that, or reaches another region.
        with suppress(RequestFailed, ApiUnavailable), closing(ApiClient(login.server, login=login)) as client:
            client.credentials()
    # With a name that starts with "workload+", the registry would expect the workload's own token.
    return _Entry(server, login.username.replace("workload+", "workload-", 1), login.refresh_token)


def _store(entry: _Entry) -> None:
    """Save the login of `docker login` under a name of its own. A password is exchanged for a refresh token first."""
    host = _host(entry.server)
    url = f"https://{host}" if entry.server.startswith("https://") else server_url(host)
    login = SavedLogin(DOCKER_PREFIX + host, url, username=entry.username, refresh_token=entry.secret)
    if earlier := read_logins().for_server(host):
        login.server = earlier.server
        login.ca = earlier.ca

    if entry.username != IDENTITY_TOKEN:
        from node.client.api import ApiClient

        with closing(ApiClient(login.server, environment().get("MERIDIAN_CA"), login=login)) as client:
            require_encryption(client.server)
            client.request_tokens("password", username=entry.username, password=entry.secret)
    with edit_logins() as logins:
        logins.add(login, docker=True)


def register_helper(host: str) -> Path:
    """Name this helper for `host` in Docker's configuration file, which other tools read too, and return its path."""
    path = docker_config_file()
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    try:
        settings = json.loads(read(path) or "{}") if path.exists() else {}
        settings.setdefault("credHelpers", {})[host] = "meridian"
    except (ValueError, TypeError, AttributeError) as error:
        raise click.ClickException(f"{path} is not a valid Docker configuration: {error}") from error
    atomic_file.put(path, json.dumps(settings, indent="\t").encode() + b"\n")
    return path
