"""The `meridian backup` commands."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, BinaryIO

import click
import msgspec

from consensus.model.globs import RepositoryGlob
from consensus.model.policy import RegionName
from consensus.system import sqlite, text
from node.client.api import ApiClient
from node.client.connection import (
    connect,
    connection_options,
    knows_cluster,
    load_config,
    load_outbound_settings,
    open_client,
    pass_client,
    use_outbound_settings,
)
from node.client.node import stopped_node
from node.client.options import config_option, find_config, resource_kinds
from node.client.output import format_age, json_option, row_of, show_json, show_table, warn
from node.cluster.outbound_pause import PAUSED_WORK, RESUME_ADVICE
from node.config.loader import ConfigError, environment, is_valid_string, load
from node.features.external.imports.cli import CONCURRENCY, glob_option
from node.features.operations.backup.archive import BackupManifest, open_archive
from node.features.operations.backup.create import CreatedBackup, create_backup
from node.features.operations.backup.prune import clean_destination
from node.features.operations.backup.restore import RestoredBackup, choose_backup, restore_backup, restoring
from node.features.operations.backup.schedule import BackupRunRequest, list_backup_schedules, run_backup_schedule
from node.features.operations.backup.scope import BackupScope
from node.features.operations.backup.source import open_source
from node.features.operations.backup.streams import BackupError, ShowProgress
from node.features.operations.backup.verifications import (
    MAX_RESULTS,
    UNKNOWN_BACKUP,
    BackupVerification,
    BackupVerifications,
    record_backup_verifications,
)
from node.features.operations.backup.verify import (
    DamagedFile,
    incomplete_backups,
    remedy_for,
    results_of,
    verify_backups,
)
from node.schemas.api import ApiRequest
from node.units import format_size
from replication.stores import StoreError


def _read_passphrase(_: click.Context, __: click.Parameter, file: BinaryIO | None) -> str:
    """Return the passphrase, or "" if none was given. An existing destination may have one that looks empty."""
    if file is None:
        given = environment().get("MERIDIAN_PASSPHRASE", "")
        if not is_valid_string(given):
            raise click.UsageError("MERIDIAN_PASSPHRASE is not UTF-8 text")
        return text.clean_secret(given) or given

    with closing(file):
        content = file.read()
    if not content.strip(b"\r\n"):
        raise click.BadParameter("the file is empty")
    return text.without_line_ending(text.decode(content, getattr(file, "name", "-"))) or text.BYTE_ORDER_MARK


def _check_new_passphrase(passphrase: str, *, without_secrets: bool) -> None:
    if not passphrase and not without_secrets:
        raise click.UsageError(
            "a backup needs a passphrase to hold the secrets: give --passphrase-file or set MERIDIAN_PASSPHRASE. For a "
            "backup without passwords, access keys and the secrets of resources, give --without-secrets"
        )
    if passphrase and not text.clean_secret(passphrase).strip():
        raise click.UsageError("the passphrase is empty")
    if text.is_placeholder(passphrase):
        raise click.UsageError(
            "the passphrase is only a placeholder, which nothing has substituted: give the real passphrase. If the "
            "destination was encrypted with the placeholder, also choose a new destination"
        )


def _check_region(_: click.Context, __: click.Parameter, region: str) -> str:
    try:
        return region and msgspec.convert(region, RegionName)
    except msgspec.ValidationError as error:
        raise click.BadParameter(f"{region!r} is not the name of a region") from error


_passphrase_option = click.option(
    "--passphrase-file",
    "passphrase",
    type=click.File("rb"),
    callback=_read_passphrase,
    help="File with the passphrase that encrypts the destination. Defaults to the value of $MERIDIAN_PASSPHRASE.",
)


@click.group("backup")
def backup() -> None:
    """Back up the registry, and restore it.

    A DESTINATION is a directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX?account=NAME, and
    holds any number of backups. The URL may end with keys of the [s3], [gcs] or [azure] configuration section, as in
    s3://backups/meridian?endpoint=https://minio:9000&region=eu-west-1. Credentials come from the file that the key
    `credentials` names, or else from the cloud's standard locations.
    """
    load_outbound_settings()


@backup.command("create")
@click.argument("destination")
@click.option(
    "--region",
    default="",
    callback=_check_region,
    help="The region of the destination, for residency rules. Defaults to the node's region.",
)
@click.option(
    "--except-repository",
    "except_repositories",
    help="Leave out the blobs of these repositories. Repeatable.",
    **glob_option(RepositoryGlob),
)
@click.option(
    "--without-secrets",
    is_flag=True,
    help="Leave out passwords, access keys and the secrets of resources. Such a backup needs no passphrase.",
)
@_passphrase_option
@config_option
@json_option
def create(  # noqa: PLR0913
    destination: str,
    *,
    region: str,
    except_repositories: tuple[str, ...],
    without_secrets: bool,
    passphrase: str,
    path: Path | None,
    as_json: bool,
) -> None:
    """Back up the whole cluster through a running node.

    Run this on the node's machine, as the node's user. The backup has every image that was acknowledged before it
    began. Blobs that the destination already has are not copied again. If the backup lacks an image or a secret that
    no option leaves out, the command names it and exits with code 1.

    \b
    Examples:
      meridian backup create /mnt/backups/meridian --passphrase-file /etc/meridian/passphrase
      meridian backup create s3://backups/meridian --without-secrets --except-repository 'eu-only/**'
    """
    _check_new_passphrase(passphrase, without_secrets=without_secrets)
    config = load_config(path)
    scope = BackupScope((region or config.node.region,), except_repositories, without_secrets)

    async def run(show: ShowProgress) -> CreatedBackup:
        async with open_source(config) as source, open_archive(destination, passphrase, create=True) as archive:
            return await create_backup(source, archive, show, kinds=resource_kinds(), scope=scope)

    with _progress("copying") as show:
        result = _run(run(show))
    manifest = result.manifest
    failures = result.failures("use a node and a destination in an allowed region, or give --except-repository")
    if as_json:
        outcome = {name: value for name, value in result._asdict().items() if name != "manifest"}
        show_json(_describe(manifest) | outcome)
    else:
        created = "created the incomplete" if failures else "created"
        click.echo(f"{created} {_summary(manifest)}, of which {format_size(result.copied_bytes)} were new")
        _show_each("denied by a residency rule", result.denied_images)
        _show_each("unavailable", result.unavailable_images)
        if result.excluded_images:
            click.echo(f"images left out by --except-repository: {len(result.excluded_images)}")

    if without_secrets:
        _warn_about_secrets(manifest)
    if failures:
        raise click.ClickException("; ".join(failures))


@backup.command("list")
@click.argument("destination", required=False)
@_passphrase_option
@pass_client
@json_option
def list_backups(client: ApiClient, destination: str | None, passphrase: str, as_json: bool) -> None:
    """List the backups in a destination, or the schedules.

    Without DESTINATION, this asks a node for the result of each BackupSchedule's last run.

    \b
    Examples:
      meridian backup list /mnt/backups/meridian
      meridian backup list
    """
    if destination is None:
        _show_schedules(client, as_json)
        return

    async def run() -> list[dict[str, Any]]:
        async with open_archive(destination, passphrase) as archive:
            manifests, damaged = await archive.manifests()
        for error in damaged.values():
            warn(str(error))
        return [_describe(manifest) for manifest in manifests]

    backups = _run(run())
    if as_json:
        show_json({"backups": backups})
    else:
        rows = [
            fields | {"cluster": fields["cluster_id"][:8], "size": format_size(fields["size_bytes"])}
            for fields in backups
        ]
        show_table(["id", "cluster", "schedule", "index", "blobs", "size", "complete"], rows)


@backup.command("run")
@click.argument("schedule")
@pass_client
def run_schedule(client: ApiClient, schedule: str) -> None:
    """Start a run of a BackupSchedule now, without waiting for it.

    \b
    Example:
      meridian backup run nightly
    """
    client.call(run_backup_schedule, BackupRunRequest(schedule))
    click.echo(f"the backup {schedule} is starting; `meridian backup list` shows its result")


@backup.command("verify")
@click.argument("destination")
@click.option("--id", "backup_id", default="", help="Verify only this backup.")
@_passphrase_option
@json_option
@connection_options
def verify(destination: str, backup_id: str, passphrase: str, as_json: bool) -> None:
    """Read every backup in a destination, and name each damaged file.

    The exit code is 1 if a file is damaged or missing, or if a backup lacks something that was not left out on purpose.
    Damaged blobs are marked in the destination, so that the next backup copies them again. This command needs no node.
    If the CLI is set up for the backups' cluster, it records the results there for `meridian drill evidence`.

    \b
    Example:
      meridian backup verify /mnt/backups/meridian
    """

    async def run(show: ShowProgress) -> tuple[list[str], list[DamagedFile], dict[str, str], list[BackupManifest]]:
        async with open_archive(destination, passphrase) as archive:
            ids = await archive.select(backup_id)
            manifests, _ = await archive.manifests()
            return ids, await verify_backups(archive, ids, show), await incomplete_backups(archive, ids), manifests

    try:
        with _progress("verifying") as show:
            ids, damaged, incomplete, manifests = _run(run(show))
    except click.ClickException:
        _record_results([BackupVerification(UNKNOWN_BACKUP, "", "the destination or its backups could not be read")])
        raise
    _record_results(results_of(ids, manifests, damaged, incomplete))
    if as_json:
        show_json({"backups": ids, "damaged": damaged, "incomplete": incomplete})
    else:
        for file in damaged:
            click.echo(f"{file.file}: {file.reason}")
            _show_each("  backup", file.backups)
            _show_each("  image", file.images)
        for incomplete_id, lack in incomplete.items():
            click.echo(f"backup {incomplete_id} is incomplete: {lack}")
        click.echo(f"backups verified: {len(ids)}; damaged or missing files: {len(damaged)}")
    if damaged:
        remedy = remedy_for(damaged)
        raise click.ClickException(f"{destination} has damaged or missing files: {remedy}. See docs/how-to/back-up.md")
    if incomplete:
        raise click.ClickException(
            f"{destination} has incomplete backups: take a backup that succeeds, and then delete backups/ID of each "
            "incomplete one. To verify only one backup, give --id"
        )


def _record_results(results: Sequence[BackupVerification]) -> None:
    """Send the results to the cluster, if the CLI has one. A failure does not change the verdict on the backups."""
    ctx = click.get_current_context()
    try:
        if knows_cluster(ctx):
            with closing(connect(ctx)) as client:
                client.call(record_backup_verifications, BackupVerifications(tuple(results[-MAX_RESULTS:])))
    except (click.ClickException, ConfigError) as error:
        warn(f"the cluster has not recorded this verification for `meridian drill evidence`: {error}")


@click.command("clean-backups")
@click.argument("destination")
@click.option("--yes", "-y", is_flag=True, help="Delete the files. Without this option, they are only listed.")
@_passphrase_option
@json_option
def clean(destination: str, yes: bool, passphrase: str, as_json: bool) -> None:
    """List or delete the files that no backup needs.

    Such files remain from interrupted backups, and from backups that were removed by hand. Schedules keep them. Before
    you delete them, check that `meridian backup list` shows every backup that you expect.

    \b
    Example:
      meridian admin clean-backups /mnt/backups/meridian --yes
    """
    load_outbound_settings()

    async def run() -> list[str]:
        async with open_archive(destination, passphrase) as archive:
            return await clean_destination(archive, delete=yes)

    files = _run(run())
    if as_json:
        show_json({"files": files, "deleted": yes})
    else:
        _show_each("deleted" if yes else "not needed", files)
        advice = "; add --yes to delete them" if files and not yes else ""
        click.echo(f"files that no backup needs: {len(files)}{advice}")


@backup.command("restore")
@click.argument("destination")
@click.option("--id", "backup_id", default="", help="The backup to restore. Defaults to the last in the log.")
@click.option("--allow-missing", is_flag=True, help="Restore even if some images would lack blobs, and list them.")
@click.option("--resume-outbound", is_flag=True, help="Run mirrors, webhooks, exports and schedules from the start.")
@click.option(
    "--repository",
    "repositories",
    help="Copy only this repository, into the running registry. Repeatable.",
    **glob_option(RepositoryGlob),
)
@_passphrase_option
@config_option
@json_option
def restore(  # noqa: PLR0913
    destination: str,
    backup_id: str,
    *,
    allow_missing: bool,
    resume_outbound: bool,
    repositories: tuple[str, ...],
    passphrase: str,
    path: Path | None,
    as_json: bool,
) -> None:
    """Restore a backup as a new standalone node, or restore single repositories.

    The node must be stopped or waiting for a cluster, and its data directory must be empty. It gets a new cluster id,
    and `meridian cluster create` can then make it the first member. If the command is interrupted, the node serves
    nothing. Run the command again to continue.

    `meridian admin resume-outbound` lets the new cluster write to other systems. Until then it does not, so a rehearsal
    does not affect them.

    With --repository, the images, tags and signatures of these repositories are pushed to the running registry
    instead. Tags that exist there stay as they are.

    \b
    Examples:
      meridian backup restore /mnt/backups/meridian --config /etc/meridian/meridian.toml
      meridian backup restore /mnt/backups/meridian --repository team/app
    """
    if repositories:
        _restore_repositories(destination, passphrase, backup_id, repositories, path, as_json=as_json)
        return

    config = load(find_config(path), environment())
    use_outbound_settings(config)

    async def run(show: ShowProgress) -> RestoredBackup:
        async with open_archive(destination, passphrase) as archive:
            manifest = await choose_backup(archive, backup_id)
            return await restore_backup(
                config,
                archive,
                manifest,
                show,
                kinds=resource_kinds(),
                allow_missing=allow_missing,
                resumes_outbound=resume_outbound,
            )

    with stopped_node(config), _reported_errors(), restoring(config), _progress("restoring") as show:
        manifest, cluster_id, missing, notes = _run(run(show))
    if as_json:
        show_json({"backup": _describe(manifest), "cluster_id": cluster_id, "missing_images": missing})
    else:
        click.echo(f"restored {_summary(manifest)}")
        _show_each("must be pushed again", missing)
        next_step = "run `meridian cluster create`" if config.cluster.address else "start it"
        click.echo(f"{config.data} now holds a standalone node of the new cluster {cluster_id}; {next_step}")
    for note in notes:
        warn(note)
    if not resume_outbound:
        warn(f"{PAUSED_WORK} are paused. {RESUME_ADVICE}")
    _warn_about_secrets(manifest)


def _restore_repositories(  # noqa: PLR0913
    destination: str, passphrase: str, backup_id: str, names: tuple[str, ...], path: Path | None, *, as_json: bool
) -> None:
    from node.features.external.imports.run import CopyOptions, run_state_import
    from node.features.operations.backup.images import open_images

    load_outbound_settings(path)
    options = CopyOptions(names, (), CONCURRENCY, dry_run=False, as_json=as_json, keep_existing_tags=True)
    with closing(open_client(path=path)) as client, _reported_errors():
        run_state_import(client, open_images(destination, passphrase, backup_id), options)


def _run[T](work: Coroutine[Any, Any, T]) -> T:
    with _reported_errors():
        return asyncio.run(work)


@contextmanager
def _reported_errors() -> Iterator[None]:
    try:
        yield
    except (BackupError, StoreError, sqlite.Error) as error:
        raise click.ClickException(str(error)) from error


@contextmanager
def _progress(description: str) -> Iterator[ShowProgress]:
    """Show a progress bar on standard error if that is a terminal."""
    if not sys.stderr.isatty():
        yield lambda *_: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn, TransferSpeedColumn

    columns = (BarColumn(), DownloadColumn(binary_units=True), TransferSpeedColumn(), TimeRemainingColumn())
    with Progress(description, *columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task(description, total=None)
        yield lambda done, total: progress.update(task, completed=done, total=total)


def _show_schedules(client: ApiClient, as_json: bool) -> None:
    result = client.call(list_backup_schedules, ApiRequest())
    if as_json:
        show_json(result)
        return
    if not result.schedules:
        click.echo("there are no backup schedules; to list backups, run `meridian backup list DESTINATION`")
        return

    rows = [
        row_of(schedule)
        | {"last success": format_age(schedule.last_success_ms), "next run": format_age(schedule.next_run_ms) or "now"}
        for schedule in result.schedules
    ]
    show_table(["name", "last success", "next run", "member", "backup", "denied images", "error"], rows)
    for schedule in result.schedules:
        for warning in schedule.warnings:
            warn(f"{schedule.name}: {warning.problem}. {warning.fix}")


def _describe(manifest: BackupManifest) -> dict[str, Any]:
    """Return the fields of a manifest that may be shown, which excludes the secret keys."""
    fields = {name: value for name, value in msgspec.structs.asdict(manifest).items() if name != "keys"}
    return fields | {"complete": manifest.is_complete}


def _summary(manifest: BackupManifest) -> str:
    size = format_size(manifest.size_bytes)
    return f"backup {manifest.id} at log index {manifest.index}: {manifest.blobs} blobs, {size}"


def _show_each(label: str, names: Sequence[str]) -> None:
    for name in names:
        click.echo(f"{label}: {name}")


def _warn_about_secrets(manifest: BackupManifest) -> None:
    if manifest.lost_secrets:
        warn(f"the backup lacks these secrets, so apply them again after a restore: {', '.join(manifest.lost_secrets)}")
    if manifest.accounts_without_credentials:
        warn(
            f"the backup lacks the passwords and keys of {manifest.accounts_without_credentials} accounts. After a "
            "restore, set new ones on the node's machine, with `meridian user update` and `meridian robot rotate`"
        )
