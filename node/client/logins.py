"""The saved logins, in `$XDG_CONFIG_HOME/meridian/logins.json`. The file holds tokens and keys, but no passwords."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import click
import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.system import atomic_file
from consensus.system.locks import portable_lock
from node.config.addresses import parse_ip
from node.config.loader import environment

LOCK_SECONDS = 300.0  # Each command that is ahead may hold the lock for one request to a server.
DOCKER_PREFIX = "docker:"  # With a host, it forms the name of the login that `docker login` saves.


class SavedLogin(msgspec.Struct, omit_defaults=True):
    """A login to one server.

    Attributes:
        ca: The PEM certificates to trust instead of the system's CAs, or "".
        token_file: The file with a workload's own token, which is read again for every new access token.
        refresh_ms: The Unix time from which the access token is too close to its expiry to be used.
    """

    name: str
    server: str
    username: str = ""
    ca: str = ""
    token_file: str = ""
    refresh_token: str = ""
    access_token: str = ""
    refresh_ms: int = 0

    @property
    def host(self) -> str:
        """The host and port by which container tools know the server."""
        return urlsplit(self.server).netloc

    @property
    def is_from_docker(self) -> bool:
        """Whether a container tool has saved the login."""
        return self.name == DOCKER_PREFIX + self.host


class SavedLogins(msgspec.Struct):
    """All logins, and the name of the current one or "". `docker` names the login of container tools for each host."""

    current: str = ""
    logins: list[SavedLogin] = []
    docker: dict[str, str] = {}

    def named(self, name: str) -> SavedLogin | None:
        """Return the login with a name."""
        return next((login for login in self.logins if login.name == name), None)

    def for_server(self, server: str) -> SavedLogin | None:
        """Return a login for a URL or a host: the current one, or else the newest. Docker's own comes last."""
        matching = [login for login in reversed(self.logins) if server.rstrip("/") in (login.server, login.host)]
        return min(matching, key=lambda login: (login.name != self.current, login.is_from_docker), default=None)

    def for_docker(self, host: str) -> SavedLogin | None:
        """Return the login that container tools use for a host."""
        name = self.docker.get(host)
        return next((login for login in self.logins if login.host == host and login.name == name), None)

    def detach_docker(self, host: str) -> None:
        """Leave container tools without a login for a host. Only a login that they have saved is removed."""
        self.docker.pop(host, None)
        self.remove(DOCKER_PREFIX + host)

    def find(self, text: str) -> SavedLogin | None:
        """Return the login with a name, or else one for a server."""
        return self.named(text) or self.for_server(text)

    def remove(self, name: str) -> None:
        """Remove a login. If it was the current one, no other takes its place."""
        self.logins = [login for login in self.logins if login.name != name]
        self.docker = {host: login_name for host, login_name in self.docker.items() if login_name != name}
        if self.current == name:
            self.current = ""

    def add(self, login: SavedLogin, *, docker: bool = False) -> None:
        """Add a login, in place of any that has its name. With `docker`, container tools use it from now on."""
        if docker:
            self.detach_docker(login.host)
            self.docker[login.host] = login.name
        self.logins = [saved for saved in self.logins if saved.name != login.name]
        self.logins.append(login)


def logins_file() -> Path:
    """Return the path of the file."""
    return Path(environment().get("XDG_CONFIG_HOME") or Path("~/.config").expanduser()) / "meridian" / "logins.json"


def read_logins() -> SavedLogins:
    """Read the file. Raises ClickException if it is corrupt."""
    try:
        return msgspec.json.decode(logins_file().read_bytes(), type=SavedLogins)
    except FileNotFoundError, NotADirectoryError, PermissionError:  # A service account may have no usable home.
        return SavedLogins()
    except DECODE_ERRORS as error:
        raise click.ClickException(f"{logins_file()} is corrupt ({error}); delete it and log in again") from error


@contextlib.contextmanager
def edit_logins() -> Iterator[SavedLogins]:
    """Yield the logins under a lock, and write them back atomically unless the block raises an exception."""
    path = logins_file()
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with portable_lock(path.with_suffix(".lock"), LOCK_SECONDS):
        logins = read_logins()
        yield logins
        atomic_file.put(path, msgspec.json.format(msgspec.json.encode(logins)) + b"\n")


def server_url(text: str, ca: str | None = None) -> str:
    """Return a server as a URL. Without a scheme, it gets https, unless it is on loopback and has no CA file."""
    if "://" in text:
        return text.rstrip("/")
    scheme = "http" if is_loopback_url(f"//{text}") and not ca else "https"
    return f"{scheme}://{text}".rstrip("/")


def may_send_secrets(url: str) -> bool:
    """Return False if a secret for `url` would cross the network in the clear, unless the user has allowed that."""
    is_exposed = url.startswith("http:") and not is_loopback_url(url)
    return not is_exposed or environment().get("MERIDIAN_ALLOW_PLAINTEXT") in ("1", "true")


def require_encryption(url: str) -> None:
    """Raise UsageError unless `may_send_secrets` is true."""
    if not may_send_secrets(url):
        raise click.UsageError(
            f"refusing to send credentials to {url} without TLS; use https, or set MERIDIAN_ALLOW_PLAINTEXT=1"
        )


def is_loopback_url(url: str) -> bool:
    """Return whether the host of a URL is a loopback address."""
    with contextlib.suppress(ValueError):
        host = urlsplit(url).hostname or ""
        address = parse_ip(host)
        return host == "localhost" or (address is not None and address.is_loopback)
    return False
