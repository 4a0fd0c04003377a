"""The `meridian doctor` command. It collects facts, from which `members.diagnosis` derives findings."""

from __future__ import annotations

import asyncio
import statistics
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

import click
from cryptography import x509

from consensus.system import clock, disk
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient, ApiError, RequestFailed
from node.client.connection import pass_client
from node.client.output import json_option, printable, show_json, show_table
from node.cluster.membership import MemberView
from node.config.schema import Config
from node.features.operations.members import diagnosis
from node.features.operations.members.cli.node import get_status_from_admin_address
from node.features.operations.members.diagnosis import DiskFacts
from node.features.operations.members.examination import check_through_api
from node.features.operations.members.findings import Finding, by_severity
from node.features.operations.members.link_diagnosis import round_trips_ms
from node.features.operations.members.links import PortProbe, probe_members
from node.features.operations.members.proxy_check import check_outbound, find_problems
from node.features.operations.members.status import get_cluster_status
from node.management.operation import Operation
from node.pki import credentials
from node.pki.tls import TlsConfigError, load_tls_context
from node.runtime.alarm import read_alarm
from node.runtime.disk_space import fit_to_volume
from node.runtime.identity import STORE_REFUSAL_FILE, IdentityError, check_data_format
from node.schemas.api import ApiRequest
from node.schemas.base import Schema

SYNC_SAMPLES = 5
_PROXY_FIX = "Check the proxy, [outbound], HTTP_PROXY and HTTPS_PROXY. Reload the node, or restart it for a variable."


class Examination(NamedTuple):
    """The findings about a cluster, and the probes between its members."""

    findings: list[Finding]
    links: Sequence[PortProbe]


class _BlockingApi:
    """Gives an ApiClient the interface of `examination.Api`. Nothing else runs on the event loop that it blocks."""

    def __init__(self, client: ApiClient) -> None:
        self._client = client

    async def call[Q: ApiRequest, R: Schema](self, operation: Operation[Q, R], request: Q) -> R:
        return self._client.call(operation, request)

    async def get(self, path: str, query: Mapping[str, str]) -> dict[str, Any]:
        response = self._client.request("GET", path, list(query.items()), None)
        return self._client.decode(response, dict[str, Any])


@click.command("doctor")
@pass_client
@json_option
def doctor(client: ApiClient, as_json: bool) -> None:
    """Check a node and its cluster, and show how to fix each problem.

    The command shows the round trips between the members, and the health checks of every member: its processes,
    database, blob store, disk and clock. It also checks both cluster ports in both directions, the certificates, alarms
    and voters, and configured jobs such as backups, mirrors and webhooks. It checks the settings, the outbound proxy
    and the speed of the disk of the configured node only, so run it on each machine, as the user that runs the node. If
    the node is stopped, it checks the connections from this machine.

    `meridian status` shows the members, and lists the commands that have more details.

    Exits with code 1 if there is an error. Warnings and hints do not change the exit code.

    \b
    Example:
      meridian doctor --config /etc/meridian/meridian.toml
    """
    if client.config and sys.platform != "linux":
        raise click.UsageError("checking a node on this machine needs Linux; log in to a cluster, or give --server")

    client.timeout = SLOW_TIMEOUT_SECONDS
    findings = list(_check_node(client.config)) if client.config else []
    examination = examine_cluster(client)
    findings = by_severity(findings + examination.findings)

    errors = sum(finding.severity == "error" for finding in findings)
    warnings = sum(finding.severity == "warning" for finding in findings)
    if as_json:
        show_json({"errors": errors, "warnings": warnings, "findings": findings, "links": examination.links})
    else:
        _show_links(examination.links)
        for finding in findings:
            click.echo("\n".join(map(printable, str(finding).splitlines())))
        click.echo(f"errors: {errors}, warnings: {warnings}")
    click.get_current_context().exit(1 if errors else 0)


def _show_links(links: Sequence[PortProbe]) -> None:
    """Print a row for each member that has probed the others, with its round trip to each of them."""
    round_trips = round_trips_ms(links)
    failed = {(link.source, link.target) for link in links if link.problem}
    rows: dict[str, dict[str, object]] = {}
    for source, target in sorted({(link.source, link.target) for link in links}):
        row = rows.setdefault(source, {"from": source})
        row[f"to {target}"] = "fails" if (source, target) in failed else f"{round_trips[source, target]} ms"

    if rows:
        show_table(["from", *sorted({f"to {link.target}" for link in links})], list(rows.values()))
        click.echo()


def examine_cluster(client: ApiClient) -> Examination:
    """Check the cluster through the node that `client` reaches."""
    try:
        status = client.call(get_cluster_status, ApiRequest())
    except (RequestFailed, ApiError) as error:
        if client.config is None:
            raise
        findings = list(_check_unresponsive_node(client.config, error.message))
        stopped = _examine_stopped_member(client.config)
        return Examination(findings + stopped.findings, stopped.links)

    findings = asyncio.run(check_through_api(_BlockingApi(client), status, (RequestFailed, ApiError)))
    if client.config is None:
        findings.append(Finding("hint", "node", "no settings were checked", "Run this on each node, with --config."))
    findings += _check_proxy_of_node(client)
    return Examination(findings, status.links)


def _check_proxy_of_node(client: ApiClient) -> Iterator[Finding]:
    """Ask the node, because its variables and the configuration that it has loaded can differ from this command's."""
    try:
        report = client.call(check_outbound, ApiRequest())
    except (RequestFailed, ApiError) as error:
        problem = f"the proxy and the CA file of the running node were not checked ({error.message})"
        yield Finding("warning", "proxy", problem, "Run this again.")
    else:
        for problem in report.problems:
            yield Finding("error", "proxy", f"in the running node, {problem}", _PROXY_FIX)


def _check_unresponsive_node(config: Config, reason: str) -> Iterator[Finding]:
    """Get the health checks from the admin address, which also responds while the gateways cannot serve the API."""
    try:
        report = get_status_from_admin_address(config)
    except RequestFailed, ApiError:
        problem = f"the node does not respond, so connections to it were not checked ({reason})"
        fix = "Start it with `meridian serve`. If that fails, read its log."
        if config.cluster.address and not config.is_member:
            fix = "It is not a member yet: run `meridian cluster join`, or `meridian cluster create` on the first node."
        yield Finding("warning", "node", problem, fix)
        with suppress(OSError):
            yield from _check_data_format(config)
            free_bytes = disk.free_bytes(_existing_directory(config.data))
            yield from diagnosis.check_free_space(fit_to_volume(config), free_bytes)
    else:
        problem = f"the node's proxy and the other members were not checked ({reason})"
        yield Finding("warning", "node", problem, "Run this on another member.")
        yield from diagnosis.check_member_health(config.node.name, report.health)


def _check_data_format(config: Config) -> Iterator[Finding]:
    try:
        check_data_format(config.data)
    except IdentityError as error:
        yield Finding("error", "node", "this build cannot use the data directory", f"{error}.")


def _examine_stopped_member(config: Config) -> Examination:
    has_certificate = credentials.credential_paths(config).certificate.exists()
    if not config.is_member or not has_certificate or credentials.check_credentials(config):
        return Examination([], ())

    remaining_ms = credentials.certificate_expiry(config).timestamp() * 1000 - clock.wall_ms()
    findings = list(diagnosis.check_member_expiry(config.node.name, remaining_ms))
    with closing(MemberView(config)) as members:
        probes = asyncio.run(probe_members(config, members.membership))
        links = [probe for probe in probes if probe.target in members.without_edges()]
    return Examination([*findings, *diagnosis.check_connections(links)], links)


def _check_node(config: Config) -> Iterator[Finding]:
    yield from diagnosis.check_settings(config)
    yield from _check_certificates(config)
    for problem in asyncio.run(find_problems(config.outbound)):
        yield Finding("error", "proxy", f"with this command's configuration and variables, {problem}", _PROXY_FIX)
    try:
        yield from diagnosis.check_disk(config, _measure_disk(config.data))
    except OSError as error:
        fix = "Run this as the user that runs the node. Check the directory's owner, and that the disk is not full."
        yield Finding("error", "disk", f"cannot write to {config.data}: {error.strerror}", fix)

    with suppress(OSError):
        yield diagnosis.error_from_message("store", (config.data / STORE_REFUSAL_FILE).read_text("utf-8"))
    if alarm := read_alarm(config.data):
        yield diagnosis.alarm_finding(config.node.name, alarm.message)


def _check_certificates(config: Config) -> Iterator[Finding]:
    fix = "Replace the files in listen.tls_certificate and listen.tls_key, and send SIGHUP to the node."
    try:
        if load_tls_context(config.listen):
            chain = x509.load_pem_x509_certificates(Path(config.listen.tls_certificate).read_bytes())
            expires = min(certificate.not_valid_after_utc for certificate in chain)
            seconds = expires.timestamp() - clock.wall_ms() / 1000
            yield from diagnosis.check_expiry("the registry's certificate", seconds / 86_400, fix)
    except (TlsConfigError, ValueError) as error:
        yield Finding("error", "certificate", str(error), fix)
    problems = credentials.check_credentials(config)
    yield from (diagnosis.error_from_message("certificate", problem) for problem in problems)


def _measure_disk(data: Path) -> DiskFacts:
    """Measure the file system of `data`, or of the directory in which it would be created."""
    directory = _existing_directory(data)
    samples = []
    with tempfile.TemporaryFile(dir=directory) as file:
        for number in range(SYNC_SAMPLES):
            disk.write_all(file.fileno(), bytes(4096), 4096 * number)
            started_at = clock.monotonic()
            disk.sync_data(file.fileno())
            samples.append(clock.monotonic() - started_at)
    return DiskFacts(_file_system_of(directory), statistics.median(samples))


def _existing_directory(data: Path) -> Path:
    return next(path for path in (data.resolve(), *data.resolve().parents) if path.exists())


def _file_system_of(directory: Path) -> str:
    """Return the type of the file system that holds a directory, or "" if it is unknown."""
    types = {}
    for line in Path("/proc/mounts").read_text().splitlines():
        _, mount_point, file_system, *_ = line.split()
        types[Path(mount_point)] = file_system
    return next((types[path] for path in (directory, *directory.parents) if path in types), "")
