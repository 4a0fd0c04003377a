"""The proxy and the CAs with which this process reaches hosts outside the cluster (decision 64).

Both come from the usual environment variables, and from `[outbound]` once the process has called `configure`. Clients
of other members and of etcd do not use this module, and so never use a proxy.
"""

from __future__ import annotations

import base64
import re
import ssl
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_network
from pathlib import Path
from urllib.parse import unquote_to_bytes, urlsplit

from consensus.system.text import read_pem
from consensus.system.tls import verifying_context
from node.config.addresses import parse_ip
from node.config.loader import ConfigError, environment
from node.config.outbound import OutboundConfig, parse_proxy

# This machine, and the metadata services of AWS, Azure, Google Cloud and Alibaba Cloud. A proxy would reach its own.
NEVER_PROXIED = (
    "localhost",
    "127.0.0.0/8",
    "0.0.0.0",  # noqa: S104
    "::1",
    "::",
    "169.254.0.0/16",
    "fe80::/10",
    "fd00:ec2::/32",
    "fd20:ce::254",
    "168.63.129.16",
    "100.100.100.200",
    "metadata.google.internal",
    "metadata.goog",
)

_HASHED_NAME = re.compile(r"[0-9a-f]{8}\.[0-9]+")  # OpenSSL finds only such files in a directory of CAs.
_settings = OutboundConfig()


def configure(settings: OutboundConfig) -> None:
    """Apply the section `[outbound]` to the clients that this process creates from now on."""
    global _settings  # noqa: PLW0603
    _settings = settings
    client_context.cache_clear()
    pinned_context.cache_clear()


def proxy_for(url: str) -> str | None:
    """Return the URL of the proxy for a request, or None for a direct connection.

    The result may contain credentials. Pass it through `hide_credentials` before you show it.

    Raises:
        ConfigError: the variable that names the proxy is invalid.
    """
    target = urlsplit(url)
    if target.scheme not in ("http", "https"):
        return None

    _, no_proxy = _variable("NO_PROXY")
    port = target.port or (443 if target.scheme == "https" else 80)
    if _is_direct(target.hostname or "", port, _settings.no_proxy, no_proxy):
        return None
    return proxy_for_scheme(target.scheme)


@lru_cache(maxsize=256)  # Every request to a bucket needs the result.
def _is_direct(host: str, port: int, configured: tuple[str, ...], no_proxy: str) -> bool:
    exceptions = (*NEVER_PROXIED, *configured, *re.split(r"[,\s]+", no_proxy))
    return matches_host(exceptions, host, port)


def proxy_for_scheme(scheme: str) -> str | None:
    """Return the proxy for "http" or "https" URLs, whatever their host. See `proxy_for`."""
    source, text = ("outbound.proxy", _settings.proxy) if _settings.proxy else _variable(f"{scheme.upper()}_PROXY")
    try:
        return parse_proxy(text) if text else None
    except ValueError as error:
        raise ConfigError(f"{source}: {error}") from None


def split_proxy(proxy: str) -> tuple[str, dict[str, str]]:
    """Return a proxy's URL without its credentials, and the header that carries them, if it has any."""
    url = urlsplit(proxy)
    credentials, _, address = url.netloc.rpartition("@")
    encoded = base64.b64encode(unquote_to_bytes(credentials)).decode()
    return f"{url.scheme}://{address}", {"Proxy-Authorization": f"Basic {encoded}"} if credentials else {}


def matches_host(patterns: Iterable[str], host: str, port: int) -> bool:
    """Return whether a host matches any pattern, by the rules for NO_PROXY of golang.org/x/net/http/httpproxy.

    A pattern is `*`, a network, or an IP address or a domain with an optional port. A domain includes its subdomains,
    and with a leading `.` or `*.` it matches only those. Names are not resolved.
    """
    host = host.lower().rstrip(".")
    return any(_matches(pattern.strip().lower(), host, port) for pattern in patterns)


def _matches(pattern: str, host: str, port: int) -> bool:
    if pattern == "*":
        return True

    with_port = re.fullmatch(r"(\[.*\]|[^:]*):([0-9]{1,5})", pattern)
    if with_port and int(with_port[2]) != port:
        return False
    name = (with_port[1] if with_port else pattern).strip("[]").rstrip(".")

    address = parse_ip(host)
    if address is not None:
        with suppress(ValueError):
            return address in ip_network(name, strict=False)
        return False
    if name.startswith((".", "*.")):
        return host.endswith(name.removeprefix("*"))
    return bool(name) and (host == name or host.endswith(f".{name}"))


def _variable(name: str) -> tuple[str, str]:
    """Return the name and the value of a variable, which may also be in lower case."""
    variables = environment()
    if not variables.get(name):
        name = name.lower()
    return name, variables.get(name, "")


@lru_cache(maxsize=64)
def client_context(ca_certificate: str = "") -> ssl.SSLContext:
    """Return a shared context like `new_client_context` that also trusts the given PEM certificates.

    Raises:
        ssl.SSLError: `ca_certificate` is invalid.
    """
    context = new_client_context()
    if ca_certificate:
        context.load_verify_locations(cadata=ca_certificate)
    return context


@lru_cache(maxsize=64)
def pinned_context(ca_certificate: str) -> ssl.SSLContext:
    """Return a shared context that trusts only the given PEM certificates and `outbound.ca_file`.

    Without certificates, this is `client_context`. It suits a resource that names a single host, so that no public CA
    can vouch for an identity provider that has a private one.
    """
    if not ca_certificate:
        return client_context()
    context = verifying_context(cadata=ca_certificate)
    _load_ca_file(context, _settings)
    return context


def new_client_context() -> ssl.SSLContext:
    """Return a TLS context that trusts the system's CAs, SSL_CERT_FILE, SSL_CERT_DIR and `outbound.ca_file`.

    Raises:
        ConfigError: `outbound.ca_file` is unreadable or invalid.
    """
    context = verifying_context()
    for path in _other_ca_paths():
        with suppress(OSError):  # OpenSSL and Go also skip what is missing or is not a certificate.
            context.load_verify_locations(*((None, path) if path.is_dir() else (path, None)))

    _load_ca_file(context, _settings)
    return context


def check_ca_file(settings: OutboundConfig) -> None:
    """Raise ConfigError if `outbound.ca_file` is unreadable or invalid."""
    _load_ca_file(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), settings)


def _load_ca_file(context: ssl.SSLContext, settings: OutboundConfig) -> None:
    try:
        if settings.ca_file:
            context.load_verify_locations(cadata=read_pem(settings.ca_file))
    except OSError as error:
        raise ConfigError(f"[outbound] ca_file: cannot load {settings.ca_file}: {error.strerror}") from None


def _other_ca_paths() -> Iterator[Path]:
    """Yield the system's CAs that the variables replace in OpenSSL, and the files that it ignores in SSL_CERT_DIR."""
    variables = environment()
    system = ssl.get_default_verify_paths()
    system_file = Path(system.openssl_cafile).resolve()
    if Path(variables.get("SSL_CERT_FILE", system_file)).resolve() != system_file:
        yield system_file

    for directory in filter(None, variables.get("SSL_CERT_DIR", "").split(":")):
        yield Path(system.openssl_capath)
        files = sorted(Path(directory).glob("*"))
        hashed = {file.resolve() for file in files if _HASHED_NAME.fullmatch(file.name)}
        yield from (file for file in files if file.resolve() not in hashed)
