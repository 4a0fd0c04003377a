"""The commands `login`, `logout` and `whoami`, and the group `auth`."""

from __future__ import annotations

import sys
import warnings
from contextlib import closing, suppress
from getpass import GetPassWarning
from pathlib import Path
from typing import Any, get_args

import click
import msgspec

from consensus.system.text import clean_secret, decode, read_pem
from node.auth.kinds import ActionName
from node.auth.providers.redirects import CLI_PORT
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient, ApiError, NotLoggedIn, RequestFailed
from node.client.connection import ca_option, default_server, load_outbound_settings, open_client, pass_client
from node.client.docker import register_helper
from node.client.logins import SavedLogin, SavedLogins, edit_logins, read_logins, require_encryption, server_url
from node.client.options import parse_principal
from node.client.output import json_option, row_of, show_json, show_table, warn
from node.client.references import split_reference
from node.config.loader import ConfigError, environment
from node.features.identity.access import sessions, signing
from node.schemas.api import ApiRequest

password_stdin_option = click.option("--password-stdin", is_flag=True, help="Read the password from standard input.")


def _ask(prompt: str, advice: str, **options: Any) -> str:
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error", GetPassWarning)
            return str(click.prompt(prompt, err=True, **options))
    except GetPassWarning, click.Abort:
        if sys.stdin.isatty():
            raise
        raise click.UsageError(f"cannot ask for the {prompt.lower()} without a terminal; use {advice}") from None


def read_password(prompt: str, *, from_stdin: bool, confirm: bool = False) -> str:
    """Read one line from standard input, or ask for a password without showing it."""
    if not from_stdin:
        return _ask(prompt, "--password-stdin", hide_input=True, confirmation_prompt=confirm)
    line = decode(sys.stdin.buffer.readline(), "standard input")
    if password := clean_secret(line):
        return password
    raise click.UsageError(f"expected the {prompt.lower()} on standard input")


@click.command("login")
@click.argument("server", required=False)
@click.option("--username", "-u", envvar="MERIDIAN_USERNAME", help="USER, PROVIDER/USER, robot+NAME or workload+NAME.")
@password_stdin_option
@click.option(
    "--token-file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="The file with a workload's own OIDC token. It is read again whenever the login is renewed.",
)
@click.option("--provider", metavar="NAME", help="The OIDC or LDAP provider, if there are several.")
@click.option("--device", is_flag=True, help="Approve single sign-on on any machine, if the provider allows that.")
@click.option("--no-browser", is_flag=True, help="Print the URL for single sign-on without opening it.")
@click.option(
    "--port", type=click.IntRange(0, 65535), help=f"The port of the redirect, by default {CLI_PORT}. 0 means any."
)
@click.option("--name", help="The name under which to save the login. Defaults to the server's host and port.")
@click.option("--docker", is_flag=True, help="Make docker, podman, crane and similar tools use this login.")
@click.option("--allow-plaintext", is_flag=True, help="Allow sending credentials to another machine without TLS.")
@click.option("--server", "server_option", hidden=True)
@ca_option()
def login(
    *,
    server: str | None,
    server_option: str | None,
    name: str | None,
    ca: str | None,
    docker: bool,
    allow_plaintext: bool,
    **method: Any,
) -> None:
    """Log in to a cluster, and make it the current one.

    SERVER is a URL, HOST[:PORT] or the name of an earlier login. It defaults to the node that other commands use.

    With --username, the command asks for a password or key, unless $MERIDIAN_PASSWORD is set. Otherwise it uses single
    sign-on if the cluster has an OIDC provider, which must allow the redirect URI http://127.0.0.1:7468/callback.

    The tokens are saved in $XDG_CONFIG_HOME/meridian/logins.json, by default under ~/.config. A password is not saved.

    \b
    Examples:
      meridian login registry.example.com --name production --docker
      meridian login registry.example.com --device
      meridian login registry.example.com --username alice --ca ca.crt
      meridian login registry.example.com --username robot+ci --password-stdin < key
      meridian login registry.example.com --username workload+builds --token-file /run/token
    """
    server = server or server_option
    load_outbound_settings()
    new = _new_login(server or default_server(), name, ca)
    with closing(ApiClient(new.server, login=new)) as client:
        client.timeout = SLOW_TIMEOUT_SECONDS
        if not allow_plaintext:
            require_encryption(client.server)
        _get_tokens(client, new, **method)
        identity = client.call(sessions.get_identity, ApiRequest())

    new.username = identity.username
    with edit_logins() as logins:
        logins.add(new, docker=docker)
        logins.current = new.name

    click.echo(f"logged in to {new.server} as {identity.principal}")
    if docker:
        click.echo(f"registered the credential helper for {new.host} in {register_helper(new.host)}")
    _note_other_default(new)


def _new_login(server: str, name: str | None, ca: str | None) -> SavedLogin:
    """Return a login without tokens. An earlier login to the server provides the defaults."""
    new = SavedLogin("", server_url(server, ca))
    if earlier := read_logins().find(server):
        new.ca = earlier.ca
        asks_for_tls = ca and server == earlier.host
        if not asks_for_tls:
            new.server = earlier.server
        if not earlier.is_from_docker:
            new.name = earlier.name
    if new.server.startswith("unix:"):
        raise click.UsageError("a node's socket needs no login; give the registry's address")

    new.name = name or new.name or new.host
    if ca:
        new.ca = read_pem(ca)
    return new


def _get_tokens(
    client: ApiClient,
    new: SavedLogin,
    *,
    username: str | None,
    password_stdin: bool,
    token_file: Path | None,
    provider: str | None,
    device: bool,
    **browser: Any,
) -> None:
    if token_file:
        if not (username and username.startswith("workload+")):
            raise click.UsageError("--token-file needs --username workload+NAME")
        new.username = username
        new.token_file = str(token_file.absolute())
        return  # The client reads the file when it needs a token.
    if password_stdin and not username:
        raise click.UsageError("--password-stdin needs --username")

    prefers_single_sign_on = device or not username
    oidc = _oidc_provider(client, provider) if prefers_single_sign_on else None
    if oidc:
        from node.features.identity.access.cli import sso

        if device:
            sso.log_in_with_device_code(client, oidc)
        else:
            sso.log_in_with_browser(client, oidc, port=browser["port"], open_browser=not browser["no_browser"])
        return
    if device:
        raise click.ClickException(f"--device needs an OIDC provider; log in to {client.server} with --username")

    username = username or _ask("User name", "--username and --password-stdin")
    if provider and "/" not in username:
        username = f"{provider}/{username}"

    password = environment().get("MERIDIAN_PASSWORD")
    if password_stdin or not password:
        password = read_password("Password", from_stdin=password_stdin)
    client.request_tokens("password", username=username, password=password)


def _oidc_provider(client: ApiClient, wanted: str | None) -> str | None:
    """Return the name of the OIDC provider to use, or None for a login with a password."""
    types = {provider.name: provider.type for provider in client.call(sessions.list_providers, ApiRequest()).items}
    if wanted and wanted not in types:
        raise click.UsageError(f"unknown provider {wanted!r}; the providers are: {', '.join(types) or 'none'}")
    names = [name for name, type_ in types.items() if type_ == "oidc" and wanted in (None, name)]
    if len(names) > 1:
        raise click.UsageError(f"choose one of {', '.join(names)} with --provider, or give --username")
    return names[0] if names else None


def _note_other_default(current: SavedLogin) -> None:
    """Warn if something takes precedence over the current login."""
    with suppress(ConfigError), closing(open_client()) as client:
        if not (client.login and client.login.name == current.name):
            warn(
                f"commands in this directory and environment use {client.server} without this login; "
                f"see `meridian auth --help`, or give --server {current.name}"
            )


@click.command("logout")
@click.argument("server", required=False)
@click.option("--everywhere", is_flag=True, help="End all of your sessions, on every machine.")
def logout(server: str | None, everywhere: bool) -> None:
    """End a session, and delete its saved login.

    SERVER is the name or the server of a login, by default the current one. The session's tokens are refused in every
    region from now on. Robot keys and personal access tokens stay valid until they are revoked, and the session of a
    CI identity until it expires.

    \b
    Examples:
      meridian logout
      meridian logout production --everywhere
    """
    load_outbound_settings()
    saved = _find_login(read_logins(), server)
    try:
        with closing(ApiClient(saved.server, login=saved)) as client:
            client.timeout = SLOW_TIMEOUT_SECONDS
            client.call(sessions.log_out, sessions.LogoutRequest(everywhere=everywhere))
    except (ApiError, RequestFailed, OSError) as error:
        if everywhere:
            raise
        if not isinstance(error, NotLoggedIn):
            warn(f"the session was not ended at the server, so copies of its tokens stay valid: {error}")

    with edit_logins() as logins:
        logins.remove(saved.name)
    click.echo(f"logged out of {saved.server}")


def _find_login(logins: SavedLogins, text: str | None) -> SavedLogin:
    if saved := logins.find(text or logins.current):
        return saved
    problem = f"there is no saved login for {text}" if text else "there is no current login"
    raise click.ClickException(f"{problem}; see `meridian auth list`")


@click.command("whoami")
@pass_client
@json_option
def whoami(client: ApiClient, as_json: bool) -> None:
    """Show the server that commands use, who you are there, and where the credentials come from.

    \b
    Example:
      meridian whoami --server production
    """
    identity = client.call(sessions.get_identity, ApiRequest())
    source = _credential_source(client, identity.principal)
    if as_json:
        show_json(msgspec.structs.asdict(identity) | {"server": client.server, "credentials": source})
    else:
        row = row_of(identity, server=client.server, groups=", ".join(identity.groups), credentials=source)
        show_table(["principal", "groups", "server", "credentials"], [row])


def _credential_source(client: ApiClient, principal: str) -> str:
    if principal == "system:socket":
        return "the node's socket"
    if client.password and client.password.source:
        return client.password.source
    if client.password:
        return "the local cluster's admin password" if client.socket else "$MERIDIAN_USERNAME and $MERIDIAN_PASSWORD"
    return f"saved login {client.login.name}" if client.login else "none"


@click.group("auth")
def auth() -> None:
    """Switch between saved logins, and check permissions.

    \b
    A command connects to the first of these:
      1. --server, which is a URL, HOST:PORT or the name of a saved login
      2. the node in --config
      3. $MERIDIAN_SERVER
      4. the node in $MERIDIAN_CONFIG or ./meridian.toml
      5. the running local cluster, unless the current login is for it
      6. the current login

    \b
    A configured node is reached through its socket, which needs no login.
    For any other server, a command sends the first of these:
      1. $MERIDIAN_USERNAME and $MERIDIAN_PASSWORD
      2. the saved login for that server
      3. the password of `admin`, if the server belongs to the local cluster
      4. the login of `docker login` or `podman login` for that server

    The two variables also replace the socket, unless --config is given. Credentials are sent to another machine only
    over TLS, unless MERIDIAN_ALLOW_PLAINTEXT=1 is set or the login was made with --allow-plaintext.
    """


@auth.command("list")
@json_option
def list_logins(as_json: bool) -> None:
    """List the saved logins."""
    logins = read_logins()
    rows = [
        {
            "name": saved.name,
            "server": saved.server,
            "username": saved.username,
            "current": saved.name == logins.current,
        }
        for saved in logins.logins
    ]
    if as_json:
        show_json(rows)
    else:
        show_table(["name", "server", "username", "current"], rows)


@auth.command("switch")
@click.argument("name")
def switch(name: str) -> None:
    """Make a saved login the current one.

    NAME is the name or the server of the login. To use a login for one command only, give it as --server. Container
    tools keep the login that `meridian login --docker` or `docker login` gave them.

    \b
    Example:
      meridian auth switch staging
    """
    with edit_logins() as logins:
        saved = _find_login(logins, name)
        logins.current = saved.name
    click.echo(f"the current login is {saved.name}, at {saved.server}")
    _note_other_default(saved)


@auth.command("can-i")
@click.argument("action", metavar="ACTION", type=click.Choice(get_args(ActionName)))
@click.argument("repository", default="**")
@click.option(
    "--as", "principal", default="", metavar="PRINCIPAL", help="Ask for a principal, login name or anonymous."
)
@pass_client
@json_option
def can_i(client: ApiClient, action: ActionName, repository: str, principal: str, as_json: bool) -> None:
    """Check a permission, and explain the decision.

    ACTION is list, pull, pull-unverified, push, delete, grant, audit, inspect, manage or drill. REPOSITORY is a name or
    a glob, by default all repositories. Exits with code 1 if the answer is no.

    \b
    Examples:
      meridian auth can-i push team/app
      meridian auth can-i delete 'team/**' --as robot:ci
    """
    repository = split_reference(client, repository).repository
    query = sessions.PermissionQuery(action=action, repositories=repository, principal=parse_principal(principal))
    answer = client.call(sessions.check_permission, query)
    if as_json:
        show_json(answer)
    else:
        click.echo(f"{'yes' if answer.allowed else 'no'}: {answer.reason}")
    click.get_current_context().exit(0 if answer.allowed else 1)


@click.command("rotate-key")
@click.option("--revoke", is_flag=True, help="Refuse all tokens that earlier keys signed, which ends every session.")
@pass_client
def rotate_key(client: ApiClient, revoke: bool) -> None:
    """Replace the key that signs tokens.

    The cluster does this every 30 days by itself. Use --revoke if a key may have been stolen. Passwords, robot keys and
    personal access tokens stay valid.

    \b
    Example:
      meridian admin rotate-key --revoke
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    key = client.call(signing.rotate_signing_key, signing.KeyRotationRequest(revoke=revoke))
    click.echo(f"the signing key is now {key.id}; existing tokens {'are revoked' if revoke else 'stay valid'}")
