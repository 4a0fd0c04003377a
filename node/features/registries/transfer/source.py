"""The address and the credentials of the registry that `meridian import` reads."""

from __future__ import annotations

import base64
import json
import re
import subprocess
import sys
from pathlib import Path

import click
import msgspec

from node.client.docker import docker_config_file
from node.client.logins import require_encryption, server_url
from node.client.output import warn
from node.config.loader import environment
from node.features.registries.distribution.spec import RemoteRegistry

TIMEOUT_SECONDS = 60

_ECR_REGION = re.compile(r"https://\d{12}\.dkr[.-]ecr(?:-fips)?\.([a-z0-9-]+)\.(?:amazonaws\.com(?:\.cn)?|on\.aws)")


def source_registry(
    text: str, username: str, ca: Path | None, token_hosts: tuple[str, ...], *, has_stdin: bool
) -> RemoteRegistry:
    """Return the source that the options describe. Raises UsageError if they are invalid."""
    url = server_url(text, str(ca) if ca else None).removesuffix("/v2")
    if not re.fullmatch(r"https?://[^/]+", url):
        raise click.UsageError("URL must be a registry without a path, or oci:DIRECTORY; select with --repository")

    password = sys.stdin.read(65536).rstrip("\r\n") if has_stdin else environment().get("MERIDIAN_SOURCE_PASSWORD", "")
    if bool(username) != bool(password):
        raise click.UsageError("give both --source-username and --source-password-stdin or $MERIDIAN_SOURCE_PASSWORD")

    fields = {"url": url, "token_hosts": token_hosts, "ca_certificate": ca.read_text("ascii", "replace") if ca else ""}
    try:
        spec = msgspec.convert(fields | {"timeout_seconds": TIMEOUT_SECONDS}, RemoteRegistry)
        if not username and (ecr := _ECR_REGION.fullmatch(url)):
            return msgspec.structs.replace(spec, ecr_region=ecr[1])
        if not username:
            username, password = _docker_login(spec.host_names)
        spec = msgspec.structs.replace(spec, username=username, password=password)
    except (msgspec.ValidationError, ValueError) as error:
        raise click.UsageError(f"invalid source: {error}") from None

    if username:
        require_encryption(url)
    return spec


def _docker_login(hosts: tuple[str, ...]) -> tuple[str, str]:
    """Return the user name and password that Docker's configuration or a credential helper has for a registry."""
    path = docker_config_file()
    try:
        settings = json.loads(path.read_bytes() or b"{}") if path.exists() else {}
        auths = settings.get("auths") or {}
        helpers = settings.get("credHelpers") or {}
        for server in (*helpers, *auths):
            host, _, _ = re.sub("^https?://", "", server).partition("/")
            if host not in hosts:
                continue
            if helper := helpers.get(server) or settings.get("credsStore"):
                command = [f"docker-credential-{helper}", "get"]
                output = subprocess.check_output(command, input=server.encode(), timeout=TIMEOUT_SECONDS)
                login = json.loads(output)
                return str(login["Username"]), str(login["Secret"])

            decoded = base64.b64decode(auths[server].get("auth", "")).decode()
            username, _, password = decoded.partition(":")
            return username, password
    except (OSError, ValueError, LookupError, TypeError, AttributeError, subprocess.SubprocessError) as error:
        warn(f"cannot get the source's login from {path} ({type(error).__name__}), so the import is anonymous")
    return "", ""
