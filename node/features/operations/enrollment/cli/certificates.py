"""The commands that issue certificates ahead of time, for clusters that start unattended, and that rotate the CA."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path

import click

from consensus.model.members import MAX_VOTERS
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient, ApiUnavailable
from node.client.connection import pass_client
from node.client.options import Duration
from node.client.output import json_option, show_json, show_table
from node.config.addresses import member_addresses
from node.config.editing import format_toml
from node.features.operations.enrollment import authority
from node.pki.ca import (
    CA_CERTIFICATE,
    CA_KEY,
    MEMBER_VALIDITY_DAYS,
    CertificateAuthority,
    CertificateAuthorityError,
    IssuedCertificate,
    check_member_name,
    create_directory_atomically,
)
from node.schemas.api import ApiRequest

SNIPPET = "meridian.toml"
DAY_SECONDS = 86_400
_COLUMNS = ["member", "expires", "copy", "to"]
_POLL_SECONDS = 0.5
_ROTATION_STEPS = {
    "trust": "step 1 of 3: the members start to trust the new CA",
    "reissue": "step 2 of 3: the members replace their certificates",
    "done": "step 3 of 3: the members stop trusting the old CA",
}


@contextmanager
def _translate_errors() -> Iterator[None]:

    try:
        yield
    except CertificateAuthorityError as error:
        raise click.ClickException(str(error)) from error


_ttl_option = click.option(
    "--ttl",
    type=Duration("1d", "3650d", whole=True),
    default=f"{MEMBER_VALIDITY_DAYS}d",
    show_default=True,
    help="How long the node certificates are valid, rounded down to days. Capped at the expiry of the CA.",
)


@click.command("ca")
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@json_option
def ca(directory: Path, as_json: bool) -> None:
    """Create the certificate authority for a new cluster.

    Generates a cluster id, and writes ca.crt and ca.key to the new directory DIR. The CA is valid for ten years.

    DIR must not exist. An existing CA is never overwritten, because that would invalidate all of its certificates.

    \b
    Example:
      meridian admin ca ./authority
    """

    with _translate_errors():
        authority = CertificateAuthority.create()
        create_directory_atomically(directory, authority.files)
    if as_json:
        show_json(_authority_json(authority, directory))
        return
    click.echo(f"created the CA for cluster {authority.cluster_id}, valid until {authority.expires:%Y-%m-%d}")
    click.echo(f"do not copy {directory / CA_KEY} to the nodes: this key can issue member certificates")
    click.echo(f"next: meridian admin cert --ca-dir {directory} MEMBER...")


@click.command("cert")
@click.argument("members", metavar="MEMBER...", nargs=-1, required=True)
@click.option(
    "--ca-dir",
    "ca_directory",
    type=click.Path(path_type=Path),
    default=Path("authority"),
    show_default=True,
    metavar="DIR",
    help="Directory that contains the CA's ca.crt and ca.key.",
)
@click.option(
    "--output-dir",
    "out",
    type=click.Path(path_type=Path),
    default=Path("."),
    show_default="current directory",
    metavar="DIR",
    help="Output directory. A subdirectory is created for each member.",
)
@_ttl_option
@json_option
def cert(members: Sequence[str], ca_directory: Path, out: Path, ttl: int, as_json: bool) -> None:
    """Issue certificates for cluster members.

    Each MEMBER is a node name, as set by node.name in that node's configuration. The files node.crt, node.key and
    ca.crt are written to a directory named after the member.

    To renew a certificate, issue it again with a different --output-dir and replace the files on the node, which loads
    them without a restart. The old certificate remains valid until it expires.

    \b
    Examples:
      meridian admin cert --ca-dir ./authority eu-1 us-1 ap-1
      meridian admin cert --ca-dir ./authority --output-dir ./renewed --ttl 365d eu-1
    """

    with _translate_errors():
        authority = CertificateAuthority.load(ca_directory)
        directories = [out / check_member_name(name) for name in members]
        for directory in directories:
            if directory.exists():
                raise CertificateAuthorityError(
                    f"{directory} already exists, so no certificates were issued; choose another --output-dir"
                )

        rows = []
        for member in dict.fromkeys(members):
            issued = authority.issue(member, ttl // DAY_SECONDS)
            create_directory_atomically(out / member, issued.files)
            rows.append(_row(issued, out / member))
    _show(authority, ca_directory, rows, as_json=as_json)


@click.command("init")
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@click.argument("members", metavar="NAME=HOST:PORT...", nargs=-1, required=True)
@_ttl_option
@json_option
def init(directory: Path, members: Sequence[str], ttl: int, as_json: bool) -> None:
    """Create the CA and all node files for a new cluster.

    Each NAME=HOST:PORT gives a member's name and the address at which the other nodes reach its Raft port. The peer API
    port is 100 higher, unless you give it as HOST:PORT/PORT. The region is the name without a trailing number, so eu-1
    is in region eu. All members vote, or the first five if there are more than seven.

    The CA is written to DIR/authority. Each node's files are written to DIR/nodes/NAME: ca.crt, node.crt, node.key and
    meridian.toml, a complete configuration. DIR must not exist, and is created atomically.

    The cluster starts by itself once all of its nodes are running.

    \b
    Example:
      meridian admin init ./cluster eu-1=10.0.0.1:5200 us-1=10.1.0.1:5200 ap-1=10.2.0.1:5200
      scp -r cluster/nodes/eu-1 eu-1.example.org:/etc/meridian
    """

    with _translate_errors():
        addresses = dict(_parse_member(text) for text in members)
        if len(addresses) != len(members):
            raise click.UsageError("two members have the same name")
        listeners = list(chain.from_iterable(map(member_addresses, addresses.values())))
        if len(set(listeners)) != len(listeners):
            raise click.UsageError("two members have the same address")
        authority = CertificateAuthority.create()
        issued = [authority.issue(name, ttl // DAY_SECONDS) for name in addresses]
        files = {f"authority/{name}": content for name, content in authority.files.items()}
        for certificate in issued:
            directory_name = f"nodes/{certificate.member}"
            files |= {f"{directory_name}/{name}": content for name, content in certificate.files.items()}
            snippet = _config_snippet(certificate.member, authority.cluster_id, addresses)
            files[f"{directory_name}/{SNIPPET}"] = snippet.encode()
        create_directory_atomically(directory, files)
    rows = [_row(certificate, directory / "nodes" / certificate.member) for certificate in issued]
    _show(authority, directory / "authority", rows, as_json=as_json)


@click.command("rotate-ca")
@click.option(
    "--import",
    "directory",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Do not rotate, but let the cluster keep its existing CA, whose ca.crt and ca.key are in DIR.",
)
@pass_client
def rotate_ca(client: ApiClient, directory: Path | None) -> None:
    """Replace the cluster's CA and all member certificates, without downtime.

    Every member must take part, so the rotation waits for one that is down. It continues if you interrupt the command.
    Run the command again to follow it.

    A cluster with pre-issued certificates must first import its CA, which also enables join tokens and renewal.

    \b
    Examples:
      meridian cluster rotate-ca
      meridian cluster rotate-ca --import ./cluster/authority
    """

    client.timeout = SLOW_TIMEOUT_SECONDS
    if directory:
        with _translate_errors():
            files = CertificateAuthority.load(directory).files
        request = authority.CaImport(certificate=files[CA_CERTIFICATE].decode(), key=files[CA_KEY].decode())
        client.call(authority.import_ca, request)
        click.echo("the cluster now keeps its CA: certificates renew themselves, and nodes can join with tokens")
        return

    status = client.call(authority.rotate_ca, ApiRequest())
    shown = set()
    while True:
        waiting = [f"  waiting for {member}: {reason}" for member, reason in status.waiting.items()]
        for line in (_ROTATION_STEPS[status.step], *waiting):
            if (status.step, line) not in shown:
                shown.add((status.step, line))
                click.echo(line)
        if status.step == "done" and not waiting:
            break
        time.sleep(_POLL_SECONDS)
        with suppress(ApiUnavailable):
            status = client.call(authority.get_ca, ApiRequest())
    click.echo(f"the CA is rotated; its SHA-256 fingerprint is {status.fingerprint}")


def _parse_member(text: str) -> tuple[str, str]:

    name, _, address = text.partition("=")
    try:
        member_addresses(address)
    except ValueError as error:
        raise click.UsageError(f"invalid member {text!r}: expected NAME=HOST:PORT") from error
    return check_member_name(name), address


def _config_snippet(member: str, cluster_id: str, addresses: dict[str, str]) -> str:
    names = list(addresses)
    raft, peer_api = member_addresses(addresses[member])
    without_number = re.sub(r"-[0-9]+\Z", "", member)
    region = re.match(r"[a-z][a-z0-9-]{0,31}", without_number)
    is_voter = len(names) <= MAX_VOTERS or member in names[:5]
    return "\n".join(
        [
            "# Generated by `meridian admin init`. Relative paths are resolved from the directory of this file.",
            "[node]",
            f"name = {format_toml(member)}",
            f"region = {format_toml(region[0] if region else 'local')}",
            "",
            "[listen]",
            f"raft = {format_toml(raft)}",
            f"peer_api = {format_toml(peer_api)}",
            "",
            "[cluster]",
            f"id = {format_toml(cluster_id)}",
            f"bootstrap = {format_toml(names[0])}",
            f"role = {format_toml('voter' if is_voter else 'learner')}",
            'ca = "ca.crt"',
            'certificate = "node.crt"',
            'key = "node.key"',
            "members = [",
            *[f"  {format_toml(f'{name}={address}')}," for name, address in addresses.items()],
            "]",
            "",
        ]
    )


def _row(issued: IssuedCertificate, directory: Path) -> dict[str, object]:
    return {
        "member": issued.member,
        "expires": f"{issued.expires:%Y-%m-%d}",
        "copy": f"{directory}/*",
        "to": f"/etc/meridian on {issued.member}",
    }


def _authority_json(authority: CertificateAuthority, directory: Path) -> dict[str, object]:
    return {"cluster_id": authority.cluster_id, "directory": str(directory), "expires": f"{authority.expires:%Y-%m-%d}"}


def _show(authority: CertificateAuthority, directory: Path, rows: list[dict[str, object]], *, as_json: bool) -> None:
    if as_json:
        show_json({"authority": _authority_json(authority, directory), "members": rows})
        return
    show_table(_COLUMNS, rows)
    click.echo(f"\ncluster {authority.cluster_id}; do not copy {directory}/ca.key to the nodes")
