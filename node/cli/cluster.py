"""The `meridian cluster` commands, which create cluster certificates, transfer leadership and show versions."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from node.cli.client import NOT_READY, SLOW_TIMEOUT_SECONDS, ApiClient, pass_client
from node.cli.config import format_toml
from node.cli.output import json_option, row_of, show_json, show_table
from node.config.addresses import split_address
from node.config.schema import HostPort
from node.schemas.api import ApiRequest

if TYPE_CHECKING:
    from node.pki.ca import CertificateAuthority, IssuedCertificate

SNIPPET = "meridian.toml"
MEMBER_DAYS = 730  # Duplicated from node.pki.ca, so that showing help does not import that module.
_COLUMNS = ["member", "expires", "copy", "to"]


@contextmanager
def _translate_errors() -> Iterator[None]:
    from node.pki.ca import CertificateAuthorityError

    try:
        yield
    except CertificateAuthorityError as error:
        raise click.ClickException(str(error)) from error


_days_option = click.option(
    "--days",
    type=click.IntRange(1, 3650),
    default=MEMBER_DAYS,
    show_default=True,
    help="Validity period of the node certificates, in days. Capped at the expiry of the CA.",
)


@click.group("cluster")
def cluster() -> None:
    """Manage cluster certificates, leadership and versions.

    Nodes authenticate each other with mutual TLS. A node accepts a peer only if the peer is a configured member and has
    a certificate from the cluster's own certificate authority (CA).

    Use `init` to create the CA and all certificates for a new cluster. `ca` and `cert` perform these two steps
    separately. Also use `cert` to renew certificates before they expire.

    Members cannot be added, removed or replaced yet. Editing cluster.members can lose acknowledged writes.

    The CA's private key, ca.key, can issue member certificates. Store it securely and do not copy it to the nodes.
    """


@cluster.command("move-leader")
@click.argument("member")
@pass_client
@json_option
def move_leader(client: ApiClient, member: str, as_json: bool) -> None:
    """Transfer leadership to another member.

    MEMBER is the name of the member that should become the leader. Writes pause briefly during the transfer.

    Every write needs a round trip to the leader, so the best leader is in the region that receives the most pushes. You
    can run this command against any member. The leader does not change if MEMBER is unreachable or behind. A later
    election may move the leadership again.

    \b
    Example:
      meridian cluster move-leader us-1
    """
    from node.features.cluster import api

    client.timeout = SLOW_TIMEOUT_SECONDS
    result = client.call(api.move_leader, api.LeaderName(member=member))
    if as_json:
        show_json(result)
    else:
        click.echo(f"{result.member} is now the leader")


@cluster.command("version")
@pass_client
@json_option
def version(client: ApiClient, as_json: bool) -> None:
    """Show the cluster version and each member's release.

    The cluster version determines which features and data formats are in use. It is raised automatically once every
    member supports a higher one, unless the UpgradePolicy holds it. Until then, an upgraded member can be rolled back.

    Exits with code 3 if a member does not respond.

    \b
    Example:
      meridian cluster version
    """
    from node.features.cluster.upgrade import get_cluster_version

    result = client.call(get_cluster_version, ApiRequest())
    if as_json:
        show_json(result)
    else:
        click.echo(f"cluster version {result.cluster_version}{', held by the UpgradePolicy' if result.held else ''}")
        show_table(["member", "region", "release", "max cluster version", "reason"], [*map(row_of, result.members)])
    click.get_current_context().exit(0 if all(each.max_cluster_version for each in result.members) else NOT_READY)


@cluster.command("ca")
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@json_option
def ca(directory: Path, as_json: bool) -> None:
    """Create the certificate authority for a new cluster.

    Generates a cluster id, and writes ca.crt and ca.key to the new directory DIR. The CA is valid for ten years.

    DIR must not exist. An existing CA is never overwritten, because that would invalidate all of its certificates.

    \b
    Example:
      meridian cluster ca ./authority
    """
    from node.pki.ca import CA_KEY, CertificateAuthority, create_directory_atomically

    with _translate_errors():
        authority = CertificateAuthority.create()
        create_directory_atomically(directory, authority.files)
    if as_json:
        show_json(_authority_json(authority, directory))
        return
    click.echo(f"created the CA for cluster {authority.cluster_id}, valid until {authority.expires:%Y-%m-%d}")
    click.echo(f"do not copy {directory / CA_KEY} to the nodes: this key can issue member certificates")
    click.echo(f"next: meridian cluster cert --ca {directory} MEMBER...")


@cluster.command("cert")
@click.argument("members", metavar="MEMBER...", nargs=-1, required=True)
@click.option(
    "--ca",
    "ca_directory",
    type=click.Path(path_type=Path),
    default=Path("authority"),
    show_default=True,
    metavar="DIR",
    help="Directory that contains the CA's ca.crt and ca.key.",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    default=Path("."),
    show_default="current directory",
    metavar="DIR",
    help="Output directory. A subdirectory is created for each member.",
)
@_days_option
@json_option
def cert(members: Sequence[str], ca_directory: Path, out: Path, days: int, as_json: bool) -> None:
    """Issue certificates for cluster members.

    Each MEMBER is a node name, as set by node.name in that node's configuration. The files node.crt, node.key and
    ca.crt are written to a directory named after the member.

    To renew a certificate, issue it again with a different --out and replace the files on the node. Then restart the
    node. The old certificate remains valid until it expires.

    \b
    Examples:
      meridian cluster cert --ca ./authority eu-1 us-1 ap-1
      meridian cluster cert --ca ./authority --out ./renewed --days 365 eu-1
    """
    from node.pki.ca import (
        CertificateAuthority,
        CertificateAuthorityError,
        check_member_name,
        create_directory_atomically,
    )

    with _translate_errors():
        authority = CertificateAuthority.load(ca_directory)
        directories = [out / check_member_name(name) for name in members]
        if existing := next((directory for directory in directories if directory.exists()), None):
            raise CertificateAuthorityError(
                f"{existing} already exists, so no certificates were issued; choose another --out"
            )
        rows = []
        for member in dict.fromkeys(members):
            issued = authority.issue(member, days)
            create_directory_atomically(out / member, issued.files)
            rows.append(_row(issued, out / member))
    _show(authority, ca_directory, rows, as_json=as_json)


@cluster.command("init")
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@click.argument("members", metavar="NAME=HOST:PORT...", nargs=-1, required=True)
@_days_option
@json_option
def init(directory: Path, members: Sequence[str], days: int, as_json: bool) -> None:
    """Create the CA and all node files for a new cluster.

    Each NAME=HOST:PORT gives a member's name and the address at which the other nodes reach it (listen.raft). Most
    clusters have three to five members. Three members tolerate one failure, and five tolerate two.

    The CA is written to DIR/authority. Each node's files are written to DIR/nodes/NAME: ca.crt, node.crt, node.key and
    meridian.toml, a configuration fragment that lists all members. DIR must not exist, and is created atomically.

    Add node.region, node.data_dir and listen.peer_api to each fragment. With the default listen.peer_api, which is on
    loopback, other machines cannot fetch blobs from the node.

    \b
    Example:
      meridian cluster init ./cluster eu-1=10.0.0.1:5200 us-1=10.1.0.1:5200 ap-1=10.2.0.1:5200
      scp -r cluster/nodes/eu-1 eu-1.example.org:/etc/meridian
    """
    from node.pki.ca import CertificateAuthority, create_directory_atomically

    with _translate_errors():
        addresses = dict(_parse_member(text) for text in members)
        if len(addresses) != len(members):
            raise click.UsageError("two members have the same name")
        if len(set(addresses.values())) != len(addresses):
            raise click.UsageError("two members have the same address")
        authority = CertificateAuthority.create()
        issued = [authority.issue(name, days) for name in addresses]
        files = {f"authority/{name}": content for name, content in authority.files.items()}
        for each in issued:
            snippet = {SNIPPET: _config_snippet(each.member, authority.cluster_id, addresses).encode()}
            files |= {f"nodes/{each.member}/{name}": content for name, content in (each.files | snippet).items()}
        create_directory_atomically(directory, files)
    rows = [_row(each, directory / "nodes" / each.member) for each in issued]
    _show(authority, directory / "authority", rows, as_json=as_json)


def _parse_member(text: str) -> tuple[str, str]:
    from node.pki.ca import check_member_name

    name, separator, address = text.partition("=")
    try:
        valid = bool(separator) and 0 < split_address(msgspec.convert(address, HostPort))[1] < 65536
    except msgspec.ValidationError:
        valid = False
    if not valid:
        raise click.UsageError(f"invalid member {text!r}: expected NAME=HOST:PORT")
    return check_member_name(name), address


def _config_snippet(member: str, cluster_id: str, addresses: dict[str, str]) -> str:
    return "\n".join(
        [
            "# Generated by `meridian cluster init`. Add these settings to this node's configuration.",
            "# [cluster] is the same on every node. Relative paths are resolved from the directory of this file.",
            "[node]",
            f"name = {format_toml(member)}",
            "",
            "[listen]",
            f"raft = {format_toml(addresses[member])}",
            "",
            "[cluster]",
            f"id = {format_toml(cluster_id)}",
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
