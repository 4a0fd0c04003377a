"""Loads the configuration from one TOML file, with overrides from environment variables.

The configuration is read once, and unknown keys are errors. `MERIDIAN_<SECTION>_<KEY>` (for example
`MERIDIAN_LISTEN_ADDRESS`) overrides `[section] key`. Relative paths are resolved against the directory of the file, or
against the working directory if there is no file.

This is the only module of a node that accesses the environment. The keys are documented only in `node.config.schema`.
"""

from __future__ import annotations

import ipaddress
import os
import re
import tomllib
from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import Any, get_type_hints

import msgspec

from consensus.system.text import read, read_first_line, syntax_hint
from consensus.version import CONVERT_ADVICE
from node.config.addresses import has_port, is_loopback, member_addresses, split_address
from node.config.contacts import with_contacts
from node.config.outbound import hide_credentials, parse_proxy
from node.config.passwords import why_guessable
from node.config.schema import MAX_PASSWORD_CHARACTERS, MIN_PASSWORD_CHARACTERS, ClusterConfig, Config, ConfigSection
from node.config.unit_fields import unit_of

# These helpers derive the accepted values of a key from its type annotation.


def is_list(expected: Any) -> bool:
    """Return whether a key of this type takes a list of values."""
    return expected is not None and isinstance(_type_info(expected), msgspec.inspect.VarTupleType)


def _type_info(expected: Any) -> Any:
    kind: Any = msgspec.inspect.type_info(expected)
    return kind.type if isinstance(kind, msgspec.inspect.Metadata) else kind


def is_valid_string(value: str) -> bool:
    """Return whether `value` is valid UTF-8 without NUL, so it can be passed to the OS and other processes."""
    try:
        value.encode()
    except UnicodeEncodeError:
        return False
    return "\0" not in value


def describe_accepted_values(key: str, expected: Any) -> str:
    """Describe the values that a key with this name and type accepts, for error messages and documentation."""
    kind = _type_info(expected)
    annotations = getattr(msgspec.inspect.type_info(expected), "extra_json_schema", None) or {}
    title = annotations.get("title")

    if isinstance(kind, msgspec.inspect.VarTupleType):
        limit = f"at most {kind.max_length} " if kind.max_length else ""
        return f"a list of {limit}{title} (comma-separated in an environment variable)"
    if title:
        return str(title)
    if isinstance(kind, msgspec.inspect.BoolType):
        return "true or false"
    if isinstance(kind, msgspec.inspect.LiteralType):
        return "one of " + ", ".join(str(value) or '""' for value in kind.values)
    if isinstance(kind, msgspec.inspect.StrType):
        if kind.pattern and kind.pattern.endswith(r":[0-9]{1,5}\Z"):
            return "host:port"
        pattern = (kind.pattern or "").removeprefix("^").removesuffix(r"\Z")
        return f"a string matching {pattern}" if kind.pattern else "a string"

    name = "a whole number" if isinstance(kind, msgspec.inspect.IntType) else "a number"
    words = (("ge", "at least"), ("gt", "above"), ("le", "at most"), ("lt", "below"))
    limits = [f"{word} {getattr(kind, attribute)}" for attribute, word in words if getattr(kind, attribute) is not None]
    number = f"{name} {' and '.join(limits)}".strip()
    unit = unit_of(key)
    return f"{number}, or {unit.description}" if unit else number


class ConfigError(Exception):
    """The configuration is invalid. The message names the file or variable, the key and the expected value."""


PATH_KEYS = {
    "node": ("data_dir", "runtime_dir"),
    "listen": ("tls_certificate", "tls_key"),
    "cluster": ("token_file",),
    "etcd": ("ca", "certificate", "key", "password_file"),
    "auth": ("initial_admin_password_file",),
    "outbound": ("ca_file",),
    "s3": ("credentials", "cloudfront_key"),
    "azure": ("credentials",),
    "gcs": ("credentials",),
}
# The keys of 1.0.0rc1 that `meridian admin convert` replaces.
RC1_KEYS = (
    *("cluster.id", "cluster.members", "cluster.bootstrap", "cluster.default_copies", "gc.grace_seconds"),
    *("cluster.ca", "cluster.certificate", "cluster.key", "cluster.ca_key"),
)
_VARIABLE = re.compile(r"MERIDIAN_([A-Z0-9]+)_([A-Z0-9_]+)")
# Kubernetes sets variables of this form for a Service named, for example, `meridian-node`. They are not settings.
_SERVICE_LINK = re.compile(r"(SERVICE_(HOST|PORT)|PORT)(_[A-Z0-9_]*)?")
Values = dict[str, dict[str, Any]]


@dataclass(frozen=True, slots=True)
class ConfigWithOrigins:
    """A configuration together with the origin of each value.

    `origins` maps each "section.key" to "default", "file" or the name of an environment variable.
    """

    config: Config
    origins: Mapping[str, str]


def environment() -> Mapping[str, str]:
    """Return a read-only view of this process's environment."""
    return MappingProxyType(os.environ)


def export(name: str, value: str | None) -> None:
    """Set an environment variable, or remove it if `value` is None, for libraries that need one."""
    if value is None:
        os.environ.pop(name, None)
    else:
        os.environ[name] = value


def section_types() -> dict[str, type[ConfigSection]]:
    """Return the type of each section, in file order."""
    return {field.name: field.type for field in msgspec.structs.fields(Config)}


def key_types(section: type[ConfigSection]) -> dict[str, Any]:
    """Return the annotated type of each key of a section, in file order."""
    learned = ("id", "members") if section is ClusterConfig else ()
    return {key: kind for key, kind in get_type_hints(section, include_extras=True).items() if key not in learned}


def load(path: Path | None, environ: Mapping[str, str]) -> Config:
    """Load the file at `path`, or the defaults if it is None, and apply the overrides in `environ`.

    All paths in the result are absolute. On a member, it includes what the node has learned about its cluster.

    Raises:
        ConfigError: the file is unreadable or the configuration is invalid.
    """
    return load_with_origins(path, environ).config


def load_with_origins(path: Path | None, environ: Mapping[str, str], *, is_checked: bool = True) -> ConfigWithOrigins:
    """Load the configuration as `load` does, and also return the origin of each value.

    Without `is_checked`, the constraints that involve more than one key are not validated.

    Raises:
        ConfigError: the file is unreadable or the configuration is invalid.
    """
    values, origins = _read_file(path) if path else ({}, {})
    for section, key, value, name in _environment_overrides(environ):
        values.setdefault(section, {})[key] = value
        origins[f"{section}.{key}"] = name

    base = (path.parent if path else Path()).absolute()
    config = _resolve_paths(msgspec.convert(values, Config), base)
    if config.cluster.address:
        config = with_contacts(_with_member_ports(config, origins))
    elif is_checked and "cluster" in values:
        raise ConfigError(
            "[cluster] address: expected the address at which the other members reach this node. "
            "For a standalone node, remove the [cluster] section"
        )
    if is_checked:
        check(config)

    all_origins = {}
    for section, kind in section_types().items():
        for key in key_types(kind):
            name = f"{section}.{key}"
            all_origins[name] = origins.get(name, "default")
    return ConfigWithOrigins(config, all_origins)


def _with_member_ports(config: Config, given_keys: Container[str]) -> Config:
    """Add the listeners' ports to a `cluster.address` without any, and let the default listeners serve that address."""
    listen = config.listen
    address = config.cluster.address
    if not has_port(address):
        address += f":{split_address(listen.raft)[1]}/{split_address(listen.peer_api)[1]}"
    try:
        raft, peer_api = member_addresses(address)
    except ValueError as error:
        raise ConfigError(f"[cluster] address: {error}") from error

    any_host = "[::]" if address.startswith("[") else "0.0.0.0"  # noqa: S104
    for key, public in (("raft", raft), ("peer_api", peer_api)):
        if f"listen.{key}" not in given_keys:
            listen = msgspec.structs.replace(listen, **{key: f"{any_host}:{split_address(public)[1]}"})
    cluster = msgspec.structs.replace(config.cluster, address=address)
    return msgspec.structs.replace(config, listen=listen, cluster=cluster)


def _quoting_hint(text: str) -> str:
    """Return advice if the TOML text has a duration or a size without quotes, and otherwise an empty string."""
    match = re.search(r"(?m)^ *(\w*(?:seconds?|_ms|bytes)) *= *([0-9.]+ ?[smhdwBkKMGTP][\w./]*)", text)
    if match is None:
        return ""
    key, value = match.groups()
    return f'. A value with a unit needs quotes: {key} = "{value}"'


def _read_file(path: Path) -> tuple[Values, dict[str, str]]:
    try:
        text = read(path)
        document = tomllib.loads(text)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from error
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{path}: not valid TOML: {error}{_quoting_hint(text) or syntax_hint(text)}") from error

    values: Values = {}
    origins: dict[str, str] = {}
    for section, content in document.items():
        kind = section_types().get(section)
        for key in content if isinstance(content, dict) else ():
            _refuse_rc1_key(f"{path}: [{section}] {key}", section, key)
        if kind is None or not isinstance(content, dict):
            raise ConfigError(f"{path}: [{section}]: unknown section; valid sections are {', '.join(section_types())}")
        values[section] = {}
        for key, value in content.items():
            values[section][key] = _convert(f"{path}: [{section}] {key}", kind, key, value)
            origins[f"{section}.{key}"] = "file"
    return values, origins


def _environment_overrides(environ: Mapping[str, str]) -> Iterator[tuple[str, str, Any, str]]:
    """Yield the section, the key, the value and the name of each variable that is a setting."""
    for name, text in sorted(environ.items()):
        match = _VARIABLE.fullmatch(name)
        kind = section_types().get(match[1].lower()) if match else None
        if match:
            _refuse_rc1_key(name, match[1].lower(), match[2].lower())
        if match is None or kind is None or _SERVICE_LINK.fullmatch(match[2]):
            continue
        if not is_valid_string(text):
            raise ConfigError(f"{name}: expected a UTF-8 string, got {hide_credentials(text)!r}")

        section = match[1].lower()
        key = match[2].lower()
        takes_list = is_list(key_types(kind).get(key))
        value = [entry.strip() for entry in text.split(",") if entry.strip()] if takes_list else text
        yield section, key, _convert(name, kind, key, value, strict=False), name


def _refuse_rc1_key(source: str, section: str, key: str) -> None:
    if f"{section}.{key}" in RC1_KEYS:
        raise ConfigError(f"{source}: this key no longer exists. {CONVERT_ADVICE}")


def _convert(source: str, kind: type[ConfigSection], key: str, value: Any, *, strict: bool = True) -> Any:
    expected = key_types(kind).get(key)
    if expected is None:
        raise ConfigError(f"{source}: unknown key; valid keys are {', '.join(key_types(kind))}")

    plain_value = value
    unit = unit_of(key)
    if unit and isinstance(value, str):
        with suppress(ValueError):  # A variable may also hold a number such as 1e6.
            plain_value = unit.to_number(value)

    try:
        return msgspec.convert(plain_value, expected, strict=strict)
    except msgspec.ValidationError as error:
        shown = hide_credentials(repr(value)) if key == "proxy" else repr(value)
        raise ConfigError(f"{source}: expected {describe_accepted_values(key, expected)}, got {shown}") from error


def _resolve_paths(config: Config, base: Path) -> Config:
    for section, keys in PATH_KEYS.items():
        settings = getattr(config, section)
        given = {key: getattr(settings, key) for key in keys}
        absolute = {key: os.path.normpath(base / text) for key, text in given.items() if text}
        for key, path in absolute.items():
            if not is_valid_string(path):
                raise ConfigError(f"[{section}] {key}: expected a UTF-8 path without NUL characters, got {path!r}")
        resolved = msgspec.structs.replace(settings, **absolute)
        config = msgspec.structs.replace(config, **{section: resolved})
    return config


def check(config: Config) -> None:
    """Validate the constraints that involve more than one key.

    Raises:
        ConfigError: a constraint is violated.
    """
    listen = config.listen
    limits = config.limits
    supervisor = config.supervisor
    addresses = {key: getattr(listen, key) for key in ("address", "admin", "raft", "peer_api")}
    for key, address in addresses.items():
        if split_address(address)[1] > 65535:
            raise ConfigError(f"[listen] {key}: expected a port of at most 65535, got {address!r}")
    fixed = [address for address in addresses.values() if split_address(address)[1] != 0]
    if len(set(fixed)) != len(fixed):
        raise ConfigError("[listen] address, admin, raft and peer_api: expected four different addresses")

    if bool(listen.tls_certificate) != bool(listen.tls_key):
        raise ConfigError("[listen] tls_certificate and tls_key: expected both or neither")
    if limits.url_bytes > limits.header_bytes:
        raise ConfigError("[limits] url_bytes: expected at most header_bytes")
    if supervisor.restart_backoff_min_seconds > supervisor.restart_backoff_max_seconds:
        raise ConfigError("[supervisor] restart_backoff_min_seconds: expected at most restart_backoff_max_seconds")
    if config.wal.segment_bytes > config.wal.retain_bytes:
        raise ConfigError("[wal] segment_bytes: expected at most retain_bytes")

    _check_buckets(config)
    check_http(config)
    check_outbound(config)
    check_cluster(config)
    check_etcd(config)
    check_exposure(config)


def read_initial_password(config: Config) -> str:
    """Return the first line of `auth.initial_admin_password_file`, or "" if that key is not set.

    Raises:
        ConfigError: the file is unreadable, or the password is too short, too long or easy to guess.
    """
    path = config.auth.initial_admin_password_file
    if not path:
        return ""
    try:
        password = read_first_line(path)
    except OSError as error:
        raise ConfigError(f"[auth] initial_admin_password_file: cannot read {path}: {error.strerror}") from error
    if not MIN_PASSWORD_CHARACTERS <= len(password) <= MAX_PASSWORD_CHARACTERS:
        raise ConfigError(
            f"[auth] initial_admin_password_file: expected a password of {MIN_PASSWORD_CHARACTERS} to "
            f"{MAX_PASSWORD_CHARACTERS} characters on the first line of {path}"
        )
    if reason := why_guessable(password, "admin"):
        raise ConfigError(f"[auth] initial_admin_password_file: {reason}")
    return password


def _check_buckets(config: Config) -> None:
    names = (config.s3.bucket, config.azure.container, config.gcs.bucket)
    if sum(map(bool, names)) > 1:
        raise ConfigError(
            "s3.bucket, azure.container and gcs.bucket: expected at most one, because a node has one store"
        )
    if bool(config.azure.container) != bool(config.azure.account):
        raise ConfigError("[azure] account and container: expected both or neither")
    if config.storage.cache_max_bytes and config.bucket:
        raise ConfigError(
            f"[storage] cache_max_bytes: expected 0 with {config.bucket.bucket_key}, because blobs in a bucket are "
            "not evicted"
        )

    s3 = config.s3
    if s3.encryption_problem:
        raise ConfigError(f"[s3] {s3.encryption_problem}")
    uses_cloudfront = s3.cloudfront_key_id or s3.cloudfront_key
    if uses_cloudfront and not (s3.cloudfront_key_id and s3.cloudfront_key and s3.public_endpoint):
        raise ConfigError("[s3] cloudfront_key_id, cloudfront_key and public_endpoint: expected all three")


def _check_networks(key: str, networks: tuple[str, ...]) -> None:
    for text in networks:
        try:
            ipaddress.ip_network(text)
        except ValueError as error:
            raise ConfigError(f"{key}: expected an IP address or network, but {error}") from error


def check_outbound(config: Config) -> None:
    """Validate `[outbound]`.

    Raises:
        ConfigError: a network or the proxy is invalid.
    """
    outbound = config.outbound
    _check_networks("[outbound] allowed_networks", outbound.allowed_networks)
    _check_networks("[outbound] allowed_networks_for_projects", outbound.allowed_networks_for_projects)
    if outbound.proxy:
        try:
            parse_proxy(outbound.proxy)
        except ValueError as error:
            raise ConfigError(f"[outbound] proxy: {error}") from None


def check_http(config: Config) -> None:
    """Validate `[http]`.

    Raises:
        ConfigError: a trusted proxy is not an address or a network, or the PROXY protocol has no trusted proxies.
    """
    _check_networks("[http] trusted_proxies", config.http.trusted_proxies)
    if config.http.proxy_protocol and not config.http.trusted_proxies:
        raise ConfigError("[http] trusted_proxies: expected a value because http.proxy_protocol is true")


def check_cluster(config: Config) -> None:
    """Validate `[cluster]`.

    Raises:
        ConfigError: a join address has an invalid port.
    """
    if not all(1 <= split_address(address)[1] <= 65535 for address in config.cluster.join if has_port(address)):
        raise ConfigError("[cluster] join: expected ports from 1 to 65535")


def check_etcd(config: Config) -> None:
    """Validate `[etcd]`. Credentials need endpoints, so that a command cannot direct them to another host.

    Raises:
        ConfigError: the section is incomplete or inconsistent.
    """
    etcd = config.etcd
    if bool(etcd.certificate) != bool(etcd.key):
        raise ConfigError("[etcd] certificate and key: expected both or neither")
    if bool(etcd.username) != bool(etcd.password_file):
        raise ConfigError("[etcd] username and password_file: expected both or neither")

    if not etcd.endpoints and (etcd.ca or etcd.certificate or etcd.username):
        raise ConfigError("[etcd] endpoints: expected a value because credentials for etcd are set")
    if (etcd.ca or etcd.certificate) and not all(url.startswith("https:") for url in etcd.endpoints):
        raise ConfigError("[etcd] endpoints: expected https:// URLs because etcd.ca or etcd.certificate is set")
    if not all(1 <= int(url.rpartition(":")[2]) <= 65535 for url in etcd.endpoints):
        raise ConfigError("[etcd] endpoints: expected ports from 1 to 65535")


def unreachable_listeners(config: Config) -> Iterator[tuple[str, str]]:
    """Yield the problem and its remedy for each member listener that is on loopback although its address is not."""
    if not config.cluster.address:
        return
    for key, public in zip(("raft", "peer_api"), member_addresses(config.cluster.address), strict=True):
        bound = getattr(config.listen, key)
        if is_loopback(bound) and not is_loopback(public):
            yield (
                f"listen.{key} is the loopback address {bound}, but other members connect to {public}",
                f"Remove listen.{key}, and restart the node.",
            )


def check_exposure(config: Config) -> None:
    """Require a node to listen on loopback only unless it has authentication and TLS, or that is explicitly waived.

    Raises:
        ConfigError: an address is reachable remotely, and the key that allows this is not set.
    """
    listen = config.listen
    is_open = config.auth.mode == "none"
    if is_open and listen.allow_unauthenticated:
        return

    if not is_loopback(listen.address):
        exposed = f"[listen] address: {listen.address} is reachable from other machines"
        if is_open:
            raise ConfigError(
                f'{exposed} and auth.mode is "none", so any client could push and delete images. Set auth.mode = '
                '"rbac", listen on 127.0.0.1, or set listen.allow_unauthenticated = true'
            )
        if not (listen.tls_certificate or listen.allow_plaintext):
            raise ConfigError(
                f"{exposed} without TLS, so passwords and tokens could be intercepted. Set listen.tls_certificate and "
                "listen.tls_key, or set listen.allow_plaintext = true if a proxy terminates TLS"
            )

    if not (is_loopback(listen.admin) or listen.allow_remote_admin):
        raise ConfigError(
            f"[listen] admin: {listen.admin} is reachable from other machines, so any client could read the node's "
            "status and metrics. Listen on 127.0.0.1, or set listen.allow_remote_admin = true"
        )
