"""The `meridian config` commands, which create, validate and print a node's configuration."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import msgspec

from node.client.options import config_option, find_config
from node.client.output import show_json
from node.config.addresses import is_loopback
from node.config.loader import (
    ConfigError,
    ConfigWithOrigins,
    describe_accepted_values,
    environment,
    key_types,
    load_with_origins,
    read_initial_password,
    section_types,
    unreachable_listeners,
)
from node.config.outbound import hide_credentials
from node.config.schema import Config, ConfigSection, ListenConfig
from node.network import check_ca_file
from node.pki.credentials import check_credentials

_NEXT_STEPS = """\
The node requires logins. Next steps:
  1. Start the node: meridian serve --config {file}
  2. Create the first administrator: meridian user create NAME --role admin --config {file}
  3. Log in: meridian login HOST:PORT --username NAME"""


@click.group("config")
def config() -> None:
    """Create, validate and print the node configuration."""


@config.command("check")
@config_option
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON, with one object per key.")
def check(path: Path | None, as_json: bool) -> None:
    """Validate the configuration and describe every key.

    Shows each key's value, its source (default, file or environment variable), its description and the accepted values.
    Exits with code 2 if the configuration is invalid. On a cluster member, that includes an unusable or expired
    certificate, and a listener that the other members cannot reach.

    \b
    Example:
      meridian config check --config meridian.toml
    """
    config_file = find_config(path)
    traced = _load_for_display(config_file)
    if not os.path.exists(traced.config.data / "state"):  # noqa: PTH110 - Path.exists raises if access is denied.
        read_initial_password(traced.config)  # A node that has data starts without the file.

    check_ca_file(traced.config.outbound)
    problems = [f"{problem}. {fix}" for problem, fix in unreachable_listeners(traced.config)]
    problems += check_credentials(traced.config)
    if problems:
        raise ConfigError("; ".join(problems))

    if as_json:
        show_json(list(_rows(traced)))
        return

    no_file = "no configuration file: using defaults and environment variables"
    click.echo(f"# {config_file.absolute() if config_file else no_file}")
    section = ""
    for row in _rows(traced):
        if row["section"] != section:
            section = row["section"]
            click.echo(f"\n[{section}]  # {_summary(section_types()[section])}")
        click.echo(f"{row['key']} = {format_toml(row['value'])}")
        click.echo(f"    {row['meaning']} Accepts {row['accepts']}. (from {row['origin']})")
    click.echo("\nthe configuration is valid")


@config.command("show")
@config_option
@click.option("--json", "as_json", is_flag=True, help="Print the configuration as JSON.")
def show(path: Path | None, as_json: bool) -> None:
    """Print the effective configuration as TOML.

    \b
    Examples:
      meridian config show
      MERIDIAN_NODE_REGION=us meridian config show --json
    """
    loaded = _load_for_display(find_config(path)).config
    sections = {
        name: {key: getattr(getattr(loaded, name), key) for key in key_types(section_type)}
        for name, section_type in section_types().items()
    }
    if not loaded.cluster.address:  # A file with this section would not be that of a standalone node.
        del sections["cluster"]

    if as_json:
        show_json(sections)
        return
    for name, values in sections.items():
        click.echo(f"[{name}]")
        for key, value in values.items():
            click.echo(f"{key} = {format_toml(value)}")
        click.echo()


def _load_for_display(path: Path | None) -> ConfigWithOrigins:
    """Load the configuration, and hide the credentials of the proxy."""
    loaded = load_with_origins(path, environment())
    outbound = msgspec.structs.replace(loaded.config.outbound, proxy=hide_credentials(loaded.config.outbound.proxy))
    return ConfigWithOrigins(msgspec.structs.replace(loaded.config, outbound=outbound), loaded.origins)


@config.command("init")
@click.argument("file", type=click.Path(path_type=Path, allow_dash=True), default="-")
@click.option("--listen", metavar="HOST:PORT", help="The registry's address. The default serves only this machine.")
def init(file: Path, listen: str | None) -> None:
    """Generate a configuration file with documented defaults.

    FILE is the file to create. If it is omitted or is -, the configuration is printed to standard output. An existing
    file is never overwritten. If --listen is not a loopback address, the file turns on TLS.

    \b
    Examples:
      meridian config init meridian.toml
      meridian config init meridian.toml --listen 0.0.0.0:5000
      meridian config init | less
    """
    settings = {"auth.mode": "rbac"}
    if listen is not None:
        settings |= _listen_settings(listen)
    text = "\n".join(_template(settings))
    if file == Path("-"):
        click.echo(text)
        return

    try:
        with file.open("x", encoding="utf-8") as output:
            output.write(text + "\n")
    except FileExistsError as error:
        raise click.ClickException(f"{file} already exists; remove it or choose another path") from error
    except FileNotFoundError as error:
        raise click.ClickException(f"the directory {file.parent} does not exist; create it first") from error

    click.echo(f"wrote {file}")
    if "listen.tls_key" in settings:
        click.echo(f"Put the TLS certificate and key in {file.absolute().parent}, as registry.crt and registry.key.")
    click.echo(_NEXT_STEPS.format(file=file))


def _listen_settings(address: str) -> dict[str, str]:
    try:
        msgspec.convert(address, key_types(ListenConfig)["address"])
    except msgspec.ValidationError:
        raise click.BadParameter("expected HOST:PORT", param_hint="'--listen'") from None

    settings = {"listen.address": address}
    if not is_loopback(address):
        settings |= {"listen.tls_certificate": "registry.crt", "listen.tls_key": "registry.key"}
    return settings


def _rows(traced: ConfigWithOrigins) -> Iterator[dict[str, Any]]:
    for section, section_type in section_types().items():
        for key, key_type in key_types(section_type).items():
            yield {
                "section": section,
                "key": key,
                "value": getattr(getattr(traced.config, section), key),
                "origin": traced.origins[f"{section}.{key}"],
                "meaning": key_description(key_type),
                "accepts": describe_accepted_values(key, key_type),
            }


def _template(settings: dict[str, str]) -> Iterator[str]:
    yield "# Meridian node configuration. Each key is shown with its default. Uncomment a line to change it."
    yield "# MERIDIAN_<SECTION>_<KEY> environment variables override this file. Validate with `meridian config check`."
    defaults = Config()
    for section, section_type in section_types().items():
        yield f"\n# {_summary(section_type)}"
        yield "#[cluster]" if section == "cluster" else f"[{section}]"
        for key, key_type in key_types(section_type).items():
            yield f"# {key_description(key_type)} Accepts {describe_accepted_values(key, key_type)}."
            value = settings.get(f"{section}.{key}")
            if value:
                yield f"{key} = {format_toml(value)}"
            else:
                default = getattr(getattr(defaults, section), key)
                yield f"#{key} = {format_toml(default)}"


def format_toml(value: object) -> str:
    """Format a value as TOML.

    JSON strings, numbers and booleans are also valid TOML, except for escaped surrogate pairs and an unescaped DEL
    character.
    """
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def key_description(key_type: Any) -> str:
    """Return the description in a configuration key's type annotation."""
    type_info = msgspec.inspect.type_info(key_type)
    schema = type_info.extra_json_schema if isinstance(type_info, msgspec.inspect.Metadata) else None
    return str((schema or {})["description"])


def _summary(section_type: type[ConfigSection]) -> str:
    return (section_type.__doc__ or "").partition("\n")[0]
