"""Changes keys in a configuration file, and keeps its comments and layout."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from consensus.system import atomic_file
from node.config.loader import ConfigError, environment, load_with_origins
from node.config.schema import Config


def update_file(path: Path, settings: Mapping[str, Any], *, dry_run: bool = False) -> Config:
    """Set keys, given as "section.key", and return the new configuration. The value None removes a key.

    Raises:
        ConfigError: the result would be invalid, or an environment variable overrides a setting. Nothing is changed.
        OSError: the file cannot be replaced.
    """
    text = _edited(path.read_text("utf-8"), settings)
    draft = path.with_name(f"{path.name}.draft")
    try:
        atomic_file.put(draft, text.encode())
        loaded = load_with_origins(draft, environment())
    except ConfigError as error:
        raise ConfigError(str(error).replace(str(draft), str(path))) from error
    finally:
        draft.unlink(missing_ok=True)

    effective = msgspec.json.decode(msgspec.json.encode(loaded.config))
    for name, value in settings.items():
        section, _, key = name.partition(".")
        if value is not None and effective[section][key] != value:
            raise ConfigError(f"{loaded.origins[name]} overrides {name}, which must be {value!r}: unset the variable")

    if not dry_run:
        target = path.resolve()
        before = path.stat()
        atomic_file.put(target, text.encode(), mode=before.st_mode & 0o777)
        with contextlib.suppress(PermissionError):
            os.chown(target, before.st_uid, before.st_gid)
    return loaded.config


def _edited(text: str, settings: Mapping[str, Any]) -> str:
    import tomlkit

    document: Any = tomlkit.parse(text)
    for name, value in settings.items():
        section, _, key = name.partition(".")
        table = document.setdefault(section, tomlkit.table())
        if value is not None:
            table[key] = value
        elif key in table:
            del table[key]
    return tomlkit.dumps(document)


def format_toml(value: object) -> str:
    """Format a value as TOML.

    JSON strings, numbers and booleans are also valid TOML, except for escaped surrogate pairs and an unescaped DEL
    character.
    """
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
