"""The credentials that Docker and Podman have saved, in every form that docker/cli and containers-auth.json(5) read."""

from __future__ import annotations

import base64
import json
import re
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from consensus.system.text import read
from node.access import IDENTITY_TOKEN
from node.client.output import warn
from node.config.loader import environment

NOT_FOUND = "credentials not found in native keychain"  # Clients compare this text, and then continue anonymously.
HELPER_TIMEOUT_SECONDS = 60

_INLINE_VARIABLE = "DOCKER_AUTH_CONFIG"
_DOCKER_HUB_KEY = "https://index.docker.io/v1/"
_API_PATHS = ("", "v1", "v2")


class DockerCredentials(NamedTuple):
    """A login, and the file or variable that has it.

    `username` is IDENTITY_TOKEN if `secret` is a refresh token, and "" if it is a bearer token to send as it is.
    """

    username: str
    secret: str
    source: str


class _Unusable(Exception):
    """A configuration or a credential helper gives no result. The message contains no secret."""


def docker_config_file() -> Path:
    """Return the path of Docker's configuration file, which need not exist."""
    directory = environment().get("DOCKER_CONFIG") or Path("~/.docker").expanduser()
    return Path(directory, "config.json").resolve()


def find_credentials(hosts: Sequence[str]) -> DockerCredentials | None:
    """Return the first saved login for a registry with the given names. An unusable source causes a warning."""
    for source, path in _sources():
        try:
            text = _read(path) if path else environment().get(_INLINE_VARIABLE, "")
            if login := _look_up(_parse(text), hosts):
                return DockerCredentials(*login, source)
        except _Unusable as error:
            warn(f"cannot get the login for {hosts[0]} from {source}: {error}")
    return None


def _sources() -> Iterator[tuple[str, Path | None]]:
    """Yield the name of each source and its file, in the order of precedence."""
    variables = environment()
    yield f"${_INLINE_VARIABLE}", None

    if named := variables.get("REGISTRY_AUTH_FILE"):
        paths = [Path(named), docker_config_file()]
    else:
        config_home = variables.get("XDG_CONFIG_HOME") or Path("~/.config").expanduser()
        directories = (variables.get("XDG_RUNTIME_DIR"), config_home)
        paths = [docker_config_file(), *(Path(parent, "containers/auth.json") for parent in directories if parent)]
    for path in dict.fromkeys(paths):
        yield str(path), path


def _read(path: Path) -> str:
    try:
        return read(path)
    except FileNotFoundError, NotADirectoryError, PermissionError:  # A service account may have no usable home.
        return ""
    except OSError as error:
        raise _Unusable(error.strerror) from None


def _parse(text: str) -> dict[str, Any]:
    """Return the first JSON object in a text. Like Docker, this accepts an empty text and ignores what follows."""
    try:
        value, _ = json.JSONDecoder().raw_decode(text.strip() or "{}")
    except ValueError, RecursionError:
        raise _Unusable("invalid JSON") from None
    return _fields(value)


def _fields(value: object) -> dict[str, Any]:
    """Return the fields of an object by their names in lower case, because Go ignores the case of field names."""
    return {name.lower(): field for name, field in _mapping(value).items()}


def _mapping(value: object) -> dict[str, Any]:
    if not isinstance(value, dict | None):
        raise _Unusable("expected a JSON object")
    return value or {}


def _text(value: object) -> str:
    if not isinstance(value, str | None):
        raise _Unusable("expected a JSON string")
    return value or ""


def _look_up(settings: dict[str, Any], hosts: Sequence[str]) -> tuple[str, str] | None:
    auths = _mapping(settings.get("auths"))
    helpers = _mapping(settings.get("credhelpers"))
    auth_keys = _matching_keys(auths, hosts)
    helper_keys = _matching_keys(helpers, hosts)
    entries = [_fields(auths[key]) for key in auth_keys]

    if entries and (token := _text(entries[0].get("registrytoken"))):
        if not (token.isascii() and token.isprintable()):
            raise _Unusable("the field registrytoken is not one line of ASCII text")
        return "", token

    # An empty name in credHelpers exempts a registry from credsStore.
    helper = _text(helpers[helper_keys[0]] if helper_keys else settings.get("credsstore"))
    if helper:
        own_key = _DOCKER_HUB_KEY if "docker.io" in hosts else hosts[0]
        for server in dict.fromkeys((own_key, *helper_keys, *auth_keys)):
            if login := _ask_helper(helper, server):
                return login
    return next(filter(None, map(_login_in, entries)), None)


def _matching_keys(section: dict[str, Any], hosts: Sequence[str]) -> list[str]:
    """Return the keys that name the registry. The one that Docker writes is first, and those of namespaces are last."""
    ranks = {}
    for key in section:
        host, _, path = re.sub("^https?://", "", key.lower()).partition("/")
        if host in hosts:
            ranks[key] = (key != _DOCKER_HUB_KEY, key not in hosts, path.rstrip("/") not in _API_PATHS)
    return sorted(ranks, key=ranks.__getitem__)


def _login_in(entry: dict[str, Any]) -> tuple[str, str] | None:
    if token := _text(entry.get("identitytoken")):
        return IDENTITY_TOKEN, token

    username = _text(entry.get("username"))
    password = _text(entry.get("password"))
    if encoded := _text(entry.get("auth")):
        try:
            username, password = base64.b64decode(encoded).decode().split(":", 1)
        except ValueError:
            raise _Unusable("the field auth is not USER:PASSWORD in base64") from None
    return (username, password.strip("\0")) if username else None


def _ask_helper(helper: str, server: str) -> tuple[str, str] | None:
    program = f"docker-credential-{helper}"
    try:
        result = subprocess.run(
            [program, "get"], input=server.encode(), stdout=subprocess.PIPE, timeout=HELPER_TIMEOUT_SECONDS, check=False
        )
    except subprocess.TimeoutExpired:
        raise _Unusable(f"{program} did not respond within {HELPER_TIMEOUT_SECONDS} s") from None
    except OSError, ValueError:
        raise _Unusable(f"cannot run {program}; check that it is in $PATH") from None

    output = result.stdout.decode(errors="replace")
    if output.strip() == NOT_FOUND:
        return None
    if result.returncode:
        raise _Unusable(f"{program} failed with exit code {result.returncode}")

    login = _parse(output)
    username = _text(login.get("username"))
    secret = _text(login.get("secret"))
    return (username, secret) if username and secret else None
