"""The section `[outbound]` of the configuration file. See `node.config.schema` for the others."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Annotated
from urllib.parse import quote, unquote_to_bytes, urlsplit

from msgspec import Meta

from node.config.section import ConfigSection

_Networks = Annotated[tuple[str, ...], Meta(max_length=256, title="IP addresses or networks, such as 10.0.0.0/8")]
_Hosts = Annotated[tuple[str, ...], Meta(max_length=256, title="names or domains, such as hooks.example.com")]


class OutboundConfig(ConfigSection, frozen=True):
    """Connections to hosts outside the cluster: the proxy, private CAs, and the addresses that resources may name."""

    allowed_networks: Annotated[
        _Networks,
        Meta(
            description="The loopback, private and link-local addresses that resources, such as identity providers, "
            "may reach. Public addresses are always allowed."
        ),
    ] = ()
    allowed_networks_for_projects: Annotated[
        _Networks, Meta(description="The list that applies instead to the webhooks of projects, on all ports.")
    ] = ()
    allowed_hosts: Annotated[
        _Hosts,
        Meta(
            description="The internal names, such as those in .internal, that resources may reach through the proxy "
            "although the node cannot resolve them."
        ),
    ] = ()
    allowed_hosts_for_projects: Annotated[
        _Hosts, Meta(description="The only names that the proxy may resolve for the webhooks of projects.")
    ] = ()
    proxy: Annotated[
        str,
        Meta(
            description="The proxy for HTTP and HTTPS requests, as http://USER:PASSWORD@HOST:PORT. The credentials are "
            "optional. If empty, the variables HTTP_PROXY and HTTPS_PROXY apply."
        ),
    ] = ""
    no_proxy: Annotated[
        tuple[str, ...],
        Meta(max_length=256, title="domains, IP addresses or networks"),
        Meta(description="The hosts that are reached without the proxy, in addition to those in NO_PROXY."),
    ] = ()
    ca_file: Annotated[
        str, Meta(description="The path of a PEM file with CAs that are trusted in addition to the system's.")
    ] = ""


def parse_proxy(text: str) -> str:
    """Return a proxy's URL with a scheme, a port and percent-encoded credentials.

    Raises:
        ValueError: the text is not the URL of an HTTP or HTTPS proxy. The message does not contain the text.
    """
    scheme, credentials, address = _split_url(text.strip())
    scheme = scheme.lower() or "http://"
    with suppress(ValueError):
        url = urlsplit(scheme + address)
        is_host = re.fullmatch(r"(\[[0-9a-fA-F:.]+\]|[0-9A-Za-z._-]+)(:[0-9]+)?/?", address)
        if is_host and url.scheme in ("http", "https") and url.port != 0:
            username, _, password = (quote(unquote_to_bytes(part), safe="") for part in credentials.partition(":"))
            prefix = f"{username}:{password}@" if credentials else ""
            default_port = "" if url.port else {"http": ":80", "https": ":443"}[url.scheme]
            return f"{scheme}{prefix}{url.netloc.lower()}{default_port}"
    raise ValueError("expected the URL of an HTTP or HTTPS proxy, such as http://USER:PASSWORD@proxy.example.com:3128")


def hide_credentials(url: str) -> str:
    """Replace the user name and the password in a URL, which need not be valid, by asterisks."""
    scheme, credentials, address = _split_url(url)
    return f"{scheme}***@{address}" if credentials else url


def _split_url(text: str) -> tuple[str, str, str]:
    """Return the scheme with its "://", the credentials and the rest. A password may contain any character."""
    match = re.match(r"[A-Za-z0-9]+://", text)
    scheme = match[0] if match else ""
    credentials, _, address = text.removeprefix(scheme).rpartition("@")
    return scheme, credentials, address
