"""Selects the node and the credentials for a command, from its options, the environment and the saved logins."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Concatenate, NamedTuple

import click
import msgspec

from consensus.system.text import clean_secret
from node import network
from node.client.api import ApiClient, Password
from node.client.docker_config import find_credentials
from node.client.local_cluster import ADMIN, ClusterDirectory, LocalClusterError, RegionDirectory, find_local_cluster
from node.client.logins import is_loopback_url, may_send_secrets, read_logins, server_url
from node.client.options import config_option, find_config
from node.config.addresses import split_address
from node.config.loader import ConfigError, environment, load, load_with_origins
from node.config.schema import Config
from node.runtime.alarm import read_alarm


class _LocalAdmin(NamedTuple):
    password: Password
    socket_url: str


def _remember(ctx: click.Context, parameter: click.Parameter, value: object) -> None:
    ctx.meta[f"{__name__}.{parameter.name}"] = value


_REMEMBERED: dict[str, Any] = {"expose_value": False, "callback": _remember}
ca_option = functools.partial(
    click.option,
    "--ca",
    envvar="MERIDIAN_CA",
    type=click.Path(exists=True, dir_okay=False),
    hidden=True,  # The help of the root command describes the connection options.
)


def pass_client[**P](command: Callable[Concatenate[ApiClient, P], None]) -> Callable[P, None]:
    """Add `--server`, `--ca` and `--config` to a command, which receives an ApiClient as its first argument."""

    @connection_options
    @functools.wraps(command)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        with contextlib.closing(connect(click.get_current_context())) as client:
            command(client, *args, **kwargs)

    return run


def connection_options[**P](command: Callable[P, None]) -> Callable[P, None]:
    """Add `--server`, `--ca` and `--config` to a command that calls `connect` only if it needs a cluster."""
    command = ca_option(**_REMEMBERED)(command)
    command = click.option("--server", hidden=True, **_REMEMBERED)(command)
    return config_option(command, hidden=True, **_REMEMBERED)


def knows_cluster(ctx: click.Context) -> bool:
    """Return whether an option, a login, a node's configuration or the local cluster gives `connect` its server."""
    server, path = (ctx.meta.get(f"{__name__}.{name}") for name in ("server", "path"))
    return bool(server or _chosen_server(path) or find_config(path) or _local_admin(_registry_url(load_config(None))))


def connect(ctx: click.Context) -> ApiClient:
    """Create a client for the node that the options of `pass_client` select."""
    server, ca, path = (ctx.meta.get(f"{__name__}.{name}") for name in ("server", "ca", "path"))
    load_outbound_settings(path)
    return open_client(server, ca, path)


def open_client(server: str | None = None, ca: str | None = None, path: Path | None = None) -> ApiClient:
    """Create a client with the server and the credentials that `meridian auth --help` lists, in that order."""
    password = _password_from_environment()
    config = None
    if server is None:
        server = _chosen_server(path)

    if server is None:
        config = load_config(path)
        server = _registry_url(config)
        is_local_cluster = not find_config(path) and _local_admin(server)
        has_user = password or is_local_cluster
        socket_url = _socket_url(config)
        if socket_url and (path or not has_user):
            return ApiClient(socket_url, ca, config)
        login = None if is_local_cluster else read_logins().find(server)
    elif server.startswith("unix:"):
        return ApiClient(server, ca)
    else:
        login = read_logins().find(server)

    url = login.server if login else server_url(server, ca)
    admin = None if password or login else _local_admin(url)
    if admin:
        return ApiClient(_as_address(url), ca, config, password=admin.password, socket=ApiClient(admin.socket_url))
    if not (password or login):
        password = _password_from_docker(url)
    return ApiClient(url, ca, config, password=password, login=login)


def cluster_urls(client: ApiClient) -> set[str]:
    """Return the URLs that are known to lead to the client's cluster, without asking any server."""
    return _own_urls(client).union(region_urls(client))


def region_urls(client: ApiClient) -> dict[str, str]:
    """Return the names of the regions by their URLs if the client's cluster is the local one, and otherwise nothing."""
    regions = _local_regions()
    is_local = any(regions[url].supervisor_pid() for url in _own_urls(client) & regions.keys())
    return {url: region.name for url, region in regions.items()} if is_local else {}


def _own_urls(client: ApiClient) -> set[str]:
    urls = {_as_address(client.server)}
    if client.config:
        urls.add(_as_address(_registry_url(client.config)))
        if client.config.http.external_url:
            urls.add(client.config.http.external_url)
    return urls


def default_server() -> str:
    """Return the server, or the name of the saved login, that commands use without options. It is never a socket."""
    return _chosen_server(None) or _registry_url(load_config(None))


def _password_from_environment() -> Password | None:
    username = environment().get("MERIDIAN_USERNAME", "")
    password = clean_secret(environment().get("MERIDIAN_PASSWORD", ""))
    if bool(username) != bool(password):
        raise ConfigError("MERIDIAN_USERNAME and MERIDIAN_PASSWORD: expected both or neither")
    return Password(username, password) if username else None


def _password_from_docker(url: str) -> Password | None:
    host = url.partition("://")[2].partition("/")[0].lower()
    saved = find_credentials([host]) if may_send_secrets(url) else None
    return Password(*saved) if saved else None


def _chosen_server(path: Path | None) -> str | None:
    """Return $MERIDIAN_SERVER or the name of the current login, unless a node on this machine takes precedence."""
    server = environment().get("MERIDIAN_SERVER")
    if server and not path:
        return server
    if find_config(path):
        return None

    logins = read_logins()
    current = logins.named(logins.current)
    if current is None:
        return None

    regions = _local_regions()
    is_running = any(region.supervisor_pid() for region in regions.values())
    return current.name if _as_address(current.server) in regions or not is_running else None


def _local_regions() -> dict[str, RegionDirectory]:
    """Return the regions of the local cluster by their URLs."""
    with contextlib.suppress(OSError):
        return {region.url(): region for region in find_local_cluster(environment()).directories()}
    return {}


def _local_admin(url: str) -> _LocalAdmin | None:
    """Return the credentials of `admin` and the URL of the socket, if a running local region serves `url`."""

    region = _local_regions().get(_as_address(url)) if is_loopback_url(url) else None
    if not (region and region.supervisor_pid()):
        return None
    password = ClusterDirectory(region.path.parent).admin_password()
    socket = _socket_url(load(region.config_file, {}))
    return _LocalAdmin(Password(ADMIN, password), socket) if password and socket else None


def _as_address(url: str) -> str:
    """Replace the name localhost, which may also lead to another program on the IPv6 loopback address."""
    return url.replace("http://localhost:", "http://127.0.0.1:")


def _socket_url(config: Config) -> str | None:
    """Return the URL of a node's Unix socket, if this user can access it."""
    if not hasattr(os, "geteuid"):  # Windows runs no node.
        return None

    from node.runtime.launch import API_SOCKET
    from node.supervisor.handles import runtime_directory

    socket = runtime_directory(config) / API_SOCKET
    with contextlib.suppress(OSError):  # The directory may be under /tmp, where another user could have created it.
        trusted_owners = (os.geteuid(), config.data.stat().st_uid)
        if os.access(socket, os.W_OK) and socket.parent.lstat().st_uid in trusted_owners:
            return f"unix://{socket}"
    return None


def _registry_url(config: Config) -> str:
    host, port = split_address(config.listen.address)
    if host in ("0.0.0.0", "::"):  # noqa: S104
        host = "localhost"
    elif ":" in host:
        host = f"[{host}]"
    scheme = "https" if config.listen.tls_certificate else "http"
    return f"{scheme}://{host}:{port}"


def load_config(path: Path | None) -> Config:
    """Load the configuration as `meridian serve` would.

    If there is no configuration file, use that of the local cluster's first running region, or else its first region.
    A halted region is used only if no other one is running.
    """
    config = load(find_config(path) or _local_config_file(), environment())
    use_outbound_settings(config)
    return config


def load_outbound_settings(path: Path | None = None) -> None:
    """Call `use_outbound_settings` for a command that also works without a valid configuration.

    Only a file that the user has named counts. With its own proxy and CA, a `meridian.toml` that happens to be in the
    working directory could intercept the credentials for any server.
    """
    is_named = path is not None or environment().get("MERIDIAN_CONFIG")
    config_file = find_config(path) if is_named else None
    with contextlib.suppress(ConfigError):
        use_outbound_settings(load_with_origins(config_file, environment(), is_checked=False).config)


def use_outbound_settings(config: Config) -> None:
    """Make this command use the proxy and the CAs of a node, except that it reaches the node itself directly."""
    no_proxy = (*config.outbound.no_proxy, config.listen.address, config.listen.admin)
    network.configure(msgspec.structs.replace(config.outbound, no_proxy=no_proxy))


def _local_config_file() -> Path | None:
    try:
        regions = find_local_cluster(environment()).directories_by_port()
    except LocalClusterError:
        return None
    if not regions:
        return None

    running = [region for region in regions if region.supervisor_pid()]
    healthy = [region for region in running if read_alarm(region.path / "data") is None]
    config_file = (healthy or running or regions)[0].config_file
    return config_file if config_file.is_file() else None
