"""The address and the credentials of the registry that `meridian image import` reads."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import click
import msgspec

from consensus.system.text import clean_secret, decode, read_pem
from node.client.docker_config import find_credentials
from node.client.logins import require_encryption, server_url
from node.config.loader import environment
from node.features.external.client.spec import RemoteRegistry

TIMEOUT_SECONDS = 60

_ECR_REGION = re.compile(r"https://\d{12}\.dkr[.-]ecr(?:-fips)?\.([a-z0-9-]+)\.(?:amazonaws\.com(?:\.cn)?|on\.aws)")


def source_registry(
    text: str, username: str, ca: Path | None, token_hosts: tuple[str, ...], *, has_stdin: bool
) -> RemoteRegistry:
    """Return the source that the options describe. Raises UsageError if they are invalid."""
    url = server_url(text, str(ca) if ca else None).removesuffix("/v2")
    is_image_name = "://" not in text and url.count("/") > 2 and "/api/docker/" not in url
    if is_image_name:
        raise click.UsageError(
            "URL must be a registry without a path, or oci:DIRECTORY; select with --repository. If the registry's API "
            "is below a path, start the URL with https://"
        )

    if has_stdin:
        password = clean_secret(decode(sys.stdin.buffer.read(65536), "standard input"))
    else:
        password = clean_secret(environment().get("MERIDIAN_SOURCE_PASSWORD", ""))
    if bool(username) != bool(password):
        raise click.UsageError("give both --source-username and --source-password-stdin or $MERIDIAN_SOURCE_PASSWORD")

    fields = {"url": url, "token_hosts": token_hosts, "ca_certificate": read_pem(ca) if ca else ""}
    try:
        spec = msgspec.convert(fields | {"timeout_seconds": TIMEOUT_SECONDS}, RemoteRegistry)
        if not username and (ecr := _ECR_REGION.fullmatch(url)):
            return msgspec.structs.replace(spec, ecr_region=ecr[1])
        if not username and (saved := find_credentials(spec.host_names)):
            username, password, _ = saved
        if username:
            spec = msgspec.structs.replace(spec, username=username, password=password)
        else:
            spec = msgspec.structs.replace(spec, token=password)
    except (msgspec.ValidationError, ValueError) as error:
        raise click.UsageError(f"invalid source: {error}") from None

    if username or password:
        require_encryption(url)
    return spec
