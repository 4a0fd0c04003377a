"""The conversion of a configuration file, which keeps its comments and its layout."""

from __future__ import annotations

import os
import tempfile
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import tomlkit

from consensus.model.members import Membership
from consensus.system import atomic_file
from consensus.system.text import read
from node.config.addresses import peer_api_addresses, reachable_address
from node.config.loader import RC1_KEYS, ConfigError, load
from node.config.schema import Config, NodeConfig
from node.features.operations.convert.report import GUIDE, KEPT_SUFFIX, OLD_RELEASE, ConversionRefused
from node.units import parse_duration

Edits = dict[str, Any]  # The new values by "section.key". None removes a key.

_OLD_LISTENERS = {"listen.raft": "127.0.0.1:5200", "listen.peer_api": "127.0.0.1:5300"}


class OldConfig:
    """The settings of a file, which may be converted already, and of the environment. Raises ConfigError."""

    def __init__(self, path: Path | None, environ: Mapping[str, str]) -> None:
        self.path = path
        self._environ = environ
        self._in_file = _read_keys(path) if path else {}

    @property
    def data(self) -> Path:
        """The data directory."""
        base = self.path.parent if self.path else Path()
        return Path(os.path.normpath(base.absolute() / self._get("node.data_dir", NodeConfig().data_dir)))

    @property
    def has_removed_keys(self) -> bool:
        """Whether the file has keys that this release rejects."""
        return not self._in_file.keys().isdisjoint(RC1_KEYS)

    @property
    def member(self) -> str:
        """The node's name if it is configured as a member, and otherwise ""."""
        is_member = self._listed_members() or self._get("cluster.address")
        return str(self._get("node.name", NodeConfig().name)) if is_member else ""

    def require_auth_mode(self) -> None:
        """Raise ConversionRefused unless `auth.mode` is set. Newer data may rely on either default."""
        if self._get("auth.mode") is None:
            raise ConversionRefused(
                f"{self.data} is newer than {OLD_RELEASE}, whose default would turn authentication off. "
                'Set auth.mode to "rbac" or "none", and run this command again'
            )

    def cluster_settings(self) -> dict[str, Any]:
        """Return the keys that are now fields of ClusterSettings. An interrupted run has left them in the kept file."""
        source = self
        if self.path and not self.has_removed_keys and _kept_path(self.path).exists():
            source = OldConfig(_kept_path(self.path), self._environ)

        settings: dict[str, Any] = {}
        if (copies := source._get("cluster.default_copies")) is not None:
            settings["default_copies"] = int(copies)
        if (grace := source._get("gc.grace_seconds")) is not None:
            settings["gc_grace_seconds"] = parse_duration(str(grace))
        return settings

    def edits(self, member: str, membership: Membership | None) -> Edits:
        """Return the edits with which a node behaves as before. `member` is its name, or "" if it is standalone."""
        edits: Edits = dict.fromkeys(key for key in RC1_KEYS if self._get(key) is not None)
        if self._get("auth.mode") is None:
            edits["auth.mode"] = "none"
        if not member:  # Any key of this section now makes the node wait for a cluster.
            return edits | dict.fromkeys(key for key in self._in_file if key.startswith("cluster."))

        listed = self._listed_members()
        if self._get("cluster.address") is None:
            edits |= self._member_edits(member, listed, membership)
        if not self._get("cluster.join") and (others := _peer_addresses(member, listed, membership)):
            edits["cluster.join"] = others
        if membership and membership.etcd and not self._get("etcd.endpoints"):
            edits |= {"etcd.endpoints": list(membership.etcd.endpoints), "etcd.prefix": membership.etcd.prefix}
        return edits

    def check(self, edits: Edits) -> Config:
        """Return the configuration that the edits give, without making them.

        Raises:
            ConversionRefused: the operator must make the edits, because this process cannot.
            ConfigError: the result is invalid.
        """
        if not edits:
            return load(self.path, self._environ)
        if reason := self._why_not_editable(edits):
            steps = "".join(f"\n  {step}" for step in self.describe(edits))
            raise ConversionRefused(f"{reason}. Make these changes, and run this command again (see {GUIDE}):{steps}")

        assert self.path
        with tempfile.NamedTemporaryFile(dir=self.path.parent) as draft:  # Relative paths start at this directory.
            draft.write(_edited(self.path, edits))
            draft.flush()
            try:
                return load(Path(draft.name), self._environ)
            except ConfigError as error:
                raise ConfigError(str(error).replace(draft.name, str(self.path))) from error

    def describe(self, edits: Edits) -> list[str]:
        """Return one line for each edit."""
        steps = []
        for key, value in edits.items():
            variable = _variable(key)
            if value is not None:
                alternative = "" if self.path else f", which is the variable {variable}"
                steps.append(f"set {key} = {msgspec.json.encode(value).decode()}{alternative}")
                continue
            if key in self._in_file:
                steps.append(f"remove {key}")
            if variable in self._environ:
                steps.append(f"unset {variable}")
        return steps

    def save(self, edits: Edits) -> None:
        """Make checked edits, and keep the old file beside the new one. Raises OSError on failure."""
        if not edits:
            return
        assert self.path
        target = self.path.resolve()
        before = target.stat()
        contents = {_kept_path(self.path): target.read_bytes(), target: _edited(target, edits)}
        for path, content in contents.items():
            atomic_file.put(path, content, mode=before.st_mode & 0o777)
            with suppress(PermissionError):
                os.chown(path, before.st_uid, before.st_gid)

    def _get(self, key: str, default: Any = None) -> Any:
        return self._environ.get(_variable(key), self._in_file.get(key, default))

    def _listed_members(self) -> tuple[str, ...]:
        listed = self._get("cluster.members", ())
        entries = listed.split(",") if isinstance(listed, str) else listed
        return tuple(entry.strip() for entry in entries if entry.strip())

    def _member_edits(self, member: str, listed: tuple[str, ...], membership: Membership | None) -> Edits:
        addresses = dict(entry.split("=", 1) for entry in listed)
        if member not in addresses:
            raise ConversionRefused(
                f"the data is that of the member {member}, but the configuration does not give its address. "
                "Use the member's own configuration, or set cluster.address"
            )

        edits: Edits = {"cluster.address": addresses[member]}
        edits |= {key: address for key, address in _OLD_LISTENERS.items() if self._get(key) is None}
        if recorded := membership and membership.get(member):  # The member joins again, and asks for this role.
            role = "voter" if recorded.voter or recorded.promote else "learner"
            if role != self._get("cluster.role"):
                edits["cluster.role"] = role
        return edits

    def _why_not_editable(self, edits: Edits) -> str:
        if self.path is None:
            return "the node has no configuration file"
        if any(_variable(key) in self._environ for key in edits):
            return "some settings that have changed come from environment variables"
        directories = (self.path.parent, self.path.resolve().parent)
        if not all(os.access(path, os.W_OK) for path in (self.path, *directories)):
            return f"{self.path} or its directory is read-only"
        return ""


def _peer_addresses(member: str, listed: tuple[str, ...], membership: Membership | None) -> list[str]:
    """Return the peer API address of each other member. The membership knows members that the file does not list."""
    configured = peer_api_addresses(listed)
    if membership is None:
        return [address for name, address in configured.items() if name != member]
    others = [other for other in membership.members if other.name != member]
    return [reachable_address(other, other.peer_address, configured) for other in others]


def _read_keys(path: Path) -> dict[str, Any]:
    try:
        document = tomllib.loads(read(path))
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise ConfigError(f"{path}: not valid TOML: {error}") from error
    sections = {name: table for name, table in document.items() if isinstance(table, dict)}
    return {f"{name}.{key}": value for name, table in sections.items() for key, value in table.items()}


def _edited(path: Path, edits: Edits) -> bytes:
    text = read(path).replace("\r\n", "\n")
    for name, value in edits.items():  # tomlkit handles dotted keys reliably only with one change at a time.
        section, _, key = name.partition(".")
        document: Any = tomlkit.parse(text)
        if value is None:
            del document[section][key]
        else:
            document.setdefault(section, tomlkit.table())[key] = value
        text = tomlkit.dumps(document)

    document = tomlkit.parse(text)
    for section in ("cluster", "gc"):
        if section in document and not document[section]:
            del document[section]
    return tomlkit.dumps(document).encode()


def _kept_path(path: Path) -> Path:
    return path.with_name(path.name + KEPT_SUFFIX)


def _variable(key: str) -> str:
    return f"MERIDIAN_{key.replace('.', '_').upper()}"
