"""Runs an import or export, and shows its progress and its report."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Coroutine, Iterator, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import click

from consensus.model import globs
from consensus.model.names import RepositoryName
from consensus.system.tasks import task_group
from node.client.api import NOT_READY, SLOW_TIMEOUT_SECONDS, ApiClient, ApiError, ApiUnavailable, RequestFailed
from node.client.output import row_of, short_digest, show_json, show_table, warn
from node.features.external.client.bulk import POLICY_REFUSAL, BulkCopy, CopyFailure, CopyReport
from node.features.external.client.client import RegistryClient
from node.features.external.client.copy import CopyError, ImageCopier, ImageTarget
from node.features.external.client.layout import (
    UNNAMED,
    LayoutReader,
    LayoutWriter,
    check_export_directory,
    writing_layout,
)
from node.features.external.client.push import RegistryWriter
from node.features.external.client.session import REPLICATION_HEADERS, RegistrySession, RemoteError
from node.features.external.client.spec import RemoteRegistry
from node.features.external.client.state_images import StateImages
from node.features.external.imports.history import MeridianHistory
from node.outbound import client_context, socket_client, unguarded_client
from node.registry.headers import IMPORT_HEADER
from node.units import format_count, format_size

ATTEMPTS = 6  # With the copier's backoff, these span 8 to 16 s unless the registry asks for more.
TIMEOUT_SECONDS = 120  # A durable push waits for other regions.
BAR_SECONDS = 0.2
LINE_SECONDS = 10.0
MAX_ROWS = 50
MAX_NAMES = 5

_Source = LayoutReader | RegistryClient | StateImages


class CopyOptions(NamedTuple):
    """The options of the commands."""

    repositories: tuple[str, ...]
    tags: tuple[str, ...]
    concurrency: int
    dry_run: bool
    as_json: bool
    prefix: str = ""
    keep_existing_tags: bool = False
    overwrite: bool = False
    copy_deleted: bool = False
    reset_times: bool = False
    trust_lists: bool = False


class _TryAgain(click.ClickException):
    exit_code = NOT_READY


class _MeridianSession(RegistrySession):
    """A session with the CLI's login. A pull-through cache answers it only from stored content."""

    def __init__(self, http: aiohttp.ClientSession, client: ApiClient, *, is_import: bool) -> None:
        username = "cli" if client.password or client.login else ""  # With a name, `ping` requires a valid login.
        url = "http://localhost" if client.socket_path else client.server
        spec = RemoteRegistry(url=url, username=username, timeout_seconds=TIMEOUT_SECONDS)
        headers = {"Cache-Control": "only-if-cached"}
        if is_import:
            headers[IMPORT_HEADER] = "1"
        super().__init__(http, spec, headers, client.tls)
        self._client = client

    async def _authorize(self, scope: str, rejected: str | None) -> str:
        login = self._client.login
        if login and rejected == f"Bearer {login.access_token}":
            login.refresh_ms = 0
        try:
            return self._client.credentials().get("authorization") or await super()._authorize(scope, rejected)
        except (RequestFailed, ApiUnavailable) as error:
            raise RemoteError(f"did not renew the login: {error.message}", is_transient=True) from None


def run_import(client: ApiClient, source: RemoteRegistry | Path, options: CopyOptions) -> None:
    """Copy from a registry or a layout to Meridian. Raises ClickException if anything failed."""
    if isinstance(source, RemoteRegistry):
        options = options._replace(repositories=full_names(source, options.repositories))
        warn(
            f"{source.url} may count the reads of an import or its dry run as pulls. If its retention keeps the most "
            "recently pulled images, stop this command and pause that rule first"
        )

    client.timeout = SLOW_TIMEOUT_SECONDS
    history = MeridianHistory(
        client,
        overwrite=options.overwrite,
        copy_deleted=options.copy_deleted,
        keep_existing_tags=options.keep_existing_tags,
    )

    async def run() -> CopyReport:
        invalid_names: set[str] = set()
        unconfirmed: dict[str, int] = {}
        async with AsyncExitStack() as stack:
            reader: LayoutReader | RegistryClient
            with naming(str(source) if isinstance(source, Path) else source.url):
                if isinstance(source, Path):
                    reader = LayoutReader(source, trust_lists=options.trust_lists)
                else:
                    http = await stack.enter_async_context(unguarded_client(client_context(source.ca_certificate)))
                    session = RegistrySession(http, source, REPLICATION_HEADERS)
                    reader = RegistryClient(
                        session,
                        trust_lists=options.trust_lists,
                        on_invalid_name=invalid_names.add,
                        on_unconfirmed_list=unconfirmed.__setitem__,
                    )
                    await check_login(reader)
            target = await stack.enter_async_context(open_meridian(client, is_import=True))
            report = await _copy(reader, target, options, history)

        report.unconfirmed_lists.update(sorted(unconfirmed.items()))
        for name in sorted(invalid_names):
            if _is_selected(name, options):
                report.failures.append(CopyFailure(ascii(name[:400]), "listing", "the source lists an invalid name", 0))
        return report

    _finish(run(), options, advice=" To replace them with the source's, pass --overwrite.")


def run_state_import(client: ApiClient, state: AbstractAsyncContextManager[StateImages], options: CopyOptions) -> None:
    """Restore images from a state database, including those that Meridian has deleted. Raises ClickException."""

    async def run() -> CopyReport:
        async with open_meridian(client, is_import=True) as target, state as source:
            return await _copy(source, target, options)

    _finish(run(), options)


def run_export(client: ApiClient, directory: Path, options: CopyOptions) -> None:
    """Copy from Meridian to a layout. Raises ClickException if anything failed."""

    async def run() -> CopyReport:
        async with open_meridian(client, is_import=False) as meridian:
            with naming(str(directory)):
                check_export_directory(directory)
                opened = nullcontext(LayoutWriter(directory)) if options.dry_run else writing_layout(directory)
                with opened as layout:
                    return await _copy(meridian, layout, options)

    _finish(run(), options)


def full_names(source: RemoteRegistry, repositories: tuple[str, ...]) -> tuple[str, ...]:
    """Return the source's names for repositories. On Docker Hub, `alpine` means `library/alpine`."""
    if "docker.io" not in source.host_names:
        return repositories
    return tuple(name if "/" in name or globs.has_wildcard(name) else f"library/{name}" for name in repositories)


def _is_selected(name: str, options: CopyOptions) -> bool:
    """Return whether the options select a REPOSITORY, or the tag of a REPOSITORY:TAG."""
    repository, _, tag = name.partition(":")
    patterns = options.tags if tag else options.repositories
    return not patterns or globs.matches(patterns, tag or repository)


@asynccontextmanager
async def open_meridian(client: ApiClient, *, is_import: bool) -> AsyncIterator[RegistryWriter]:
    """Yield a client of Meridian's OCI API with the CLI's login. Raises ClickException if that is refused."""
    if client.socket_path:
        http = socket_client(client.socket_path)
    else:
        http = unguarded_client(client.context_with_system_cas())
    async with http:
        writer = RegistryWriter(_MeridianSession(http, client, is_import=is_import), single_post=True)
        with naming(client.server):
            await check_login(writer)
        yield writer


async def check_login(registry: RegistryClient) -> None:
    """Fail early if a registry is unreachable or refuses the login. A busy one is retried by the copier."""
    try:
        await registry.ping()
    except RemoteError as error:
        is_busy = error.status and error.is_transient
        may_allow_repositories = error.status == 403  # A login can be limited to some repositories.
        if error.status == 404:
            raise RemoteError(f"{error} for /v2/. Leave repositories out of the URL, and use --repository") from None
        if not (is_busy or may_allow_repositories):
            raise


@contextmanager
def naming(subject: str) -> Iterator[None]:
    """Turn a RemoteError into a ClickException whose message starts with the registry or directory."""
    try:
        yield
    except RemoteError as error:
        raise failure(f"{subject} {error}", [error.status]) from None


def failure(message: str, statuses: list[int]) -> click.ClickException:
    """Return the exception for failures with these HTTP statuses. Its exit code is 3 if all are temporary."""
    is_temporary = all(status in (429, 503) for status in statuses)
    return _TryAgain(message) if is_temporary else click.ClickException(message)


async def _copy(
    source: _Source, target: ImageTarget, options: CopyOptions, history: MeridianHistory | None = None
) -> CopyReport:
    copier = ImageCopier(
        source,
        target,
        concurrency=options.concurrency,
        attempts=ATTEMPTS,
        keep_tags=not options.overwrite if history else options.keep_existing_tags,
        history=history,
        dry_run=options.dry_run,
    )

    patterns = options.repositories
    named = {RepositoryName.parse(pattern) for pattern in patterns if globs.literal_prefix(pattern) == pattern}
    selected = set(named)
    has_globs = len(named) < len(set(patterns))
    if has_globs or not patterns:
        listed = await _list_repositories(copier, source)
        selected.update(name for name in listed if not patterns or globs.matches(patterns, name.value))
    if UNNAMED in selected and not options.prefix:
        raise click.UsageError("the layout has images without a repository name; give them one with --prefix")

    bulk = BulkCopy(
        copier,
        prefix=options.prefix,
        tags=options.tags,
        workers=options.concurrency,
        reset_times="all" if options.reset_times else "none",
    )
    if history and not options.overwrite:
        await _read_history(history, bulk, selected)
    async with showing_progress(bulk):
        return await bulk.run(sorted(selected), named)


async def _read_history(history: MeridianHistory, bulk: BulkCopy, repositories: set[RepositoryName]) -> None:
    targets = []
    for repository in repositories:
        with suppress(CopyError):  # The run reports an invalid name.
            targets.append(bulk.target_of(repository))

    try:
        await asyncio.to_thread(history.read, targets)
    except ApiUnavailable:
        raise
    except ApiError as error:
        raise click.ClickException(
            f"nothing was copied, because the changes of Meridian's clients are unknown: {error.message.rstrip('.')}. "
            "Check the logins and permissions, or pass --overwrite to import regardless"
        ) from None


@asynccontextmanager
async def showing_progress(bulk: BulkCopy) -> AsyncIterator[None]:
    """Show the progress of a run on standard error while the block runs."""
    async with task_group() as group:
        display = group.create_task(_show_bars(bulk) if sys.stderr.isatty() else _show_lines(bulk))
        yield
        display.cancel()


async def _list_repositories(copier: ImageCopier, source: _Source) -> list[RepositoryName]:
    try:
        return await copier.call("source", source.repositories) or []
    except CopyError as error:
        advice = "If the source has no usable catalog, name each repository with --repository."
        raise failure(f"cannot list the repositories: {error}. {advice}", [error.status]) from None


async def _show_lines(bulk: BulkCopy) -> None:
    while True:
        await asyncio.sleep(LINE_SECONDS)
        phase = next(reversed(bulk.progress))
        done, total = bulk.progress[phase]
        click.echo(f"{phase}: {done} of {total}, {format_size(bulk.copier.totals.bytes)}", err=True)


async def _show_bars(bulk: BulkCopy) -> None:
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeRemainingColumn

    columns = ("{task.description}", BarColumn(), MofNCompleteColumn(), TimeRemainingColumn(), "{task.fields[size]}")
    with Progress(*columns, console=Console(stderr=True), transient=True) as bars:
        while True:
            for number, (phase, (done, total)) in enumerate(bulk.progress.items()):
                task = bars.task_ids[number] if number < len(bars.tasks) else bars.add_task(phase, size="")
                size = format_size(bulk.copier.totals.bytes) if phase == "copying" else ""
                bars.update(task, completed=done, total=total, size=size)
            await asyncio.sleep(BAR_SECONDS)


def _finish(run: Coroutine[Any, Any, CopyReport], options: CopyOptions, *, advice: str = "") -> None:
    report = asyncio.run(run)
    if options.as_json:
        show_json(report)
    else:
        _show_report(report, advice)

    if report.failures:
        stopped = ", and the run stopped early because a registry is unavailable" if report.not_attempted else ""
        statuses = [failed.status for failed in report.failures]
        first = "check the logins and permissions, and " if 401 in statuses or 403 in statuses else ""
        if POLICY_REFUSAL in statuses:
            first += "turn off the source's policy that refuses images, and "
        message = f"{format_count(len(statuses), 'failure')}{stopped}; {first}run the command again to copy the rest"
        raise failure(message, statuses)
    if not report.repositories and (options.repositories or options.tags):
        raise click.ClickException("no image matches --repository and --tag")
    if report.unconfirmed_lists:
        raise _TryAgain("the import is unconfirmed, because the source may have more images than it has listed")


def first_names(names: list[str]) -> str:
    """Join the first few names, and count the others."""
    rest = f" and {len(names) - MAX_NAMES} more, which --json lists" if len(names) > MAX_NAMES else ""
    return ", ".join(names[:MAX_NAMES]) + rest


def _warn_of_unconfirmed_lists(lengths: dict[str, int]) -> None:
    """Name the longest lists first, because a limit would have cut those."""
    paths = sorted(lengths, key=lambda path: -lengths[path])
    described = [f"{path} ({format_count(lengths[path], 'item')})" for path in paths]
    warn(
        f"the source cannot confirm that these lists are complete: {first_names(described)}. Compare the numbers "
        "with its own console. If they match, pass --trust-lists"
    )


def _show_first_rows(columns: Sequence[str], rows: Sequence[Mapping[str, object]]) -> None:
    if not rows:
        return
    show_table(columns, rows[:MAX_ROWS])
    if len(rows) > MAX_ROWS:
        click.echo(f"and {len(rows) - MAX_ROWS} more, which --json lists")
    click.echo()


def _show_report(report: CopyReport, advice: str) -> None:
    """Print the report. `advice` follows the number of the tags and images that were left alone."""
    differences = [
        row_of(tag, previous=short_digest(tag.previous), digest=short_digest(tag.digest)) for tag in report.differences
    ]
    _show_first_rows(["name", "action", "previous", "digest"], differences)
    _show_first_rows(["name", "action"], [{"name": name, "action": "left deleted"} for name in report.deleted])
    _show_first_rows(["name", "phase", "reason"], [row_of(failed) for failed in report.failures])

    tags = format_count(report.verified_tags, "tag")
    manifests = format_count(report.verified_manifests, "manifest")
    if report.dry_run:
        outcome = "verified:     nothing, because this dry run changed nothing"
    elif report.failures:
        outcome = f"incomplete:   only {tags} and {manifests} are known to have the source's digests"
    elif report.unconfirmed_lists:
        outcome = f"unconfirmed:  {tags} and {manifests} have the source's digests, but the source may have more"
    else:
        outcome = f"verified:     {tags} and {manifests} have the source's digests"

    blobs = f"{report.copied_blobs} copied ({format_size(report.copied_bytes)}), {report.mounted_blobs} mounted"
    tag_actions = ", ".join(f"{count} {action}" for action, count in report.tags.items())
    if report.dry_run:
        click.echo("This is a dry run. An import would have these results:")
    click.echo(f"repositories: {report.repositories}\ntags:         {tag_actions}\nblobs:        {blobs}\n{outcome}")
    left_alone = report.tags["kept"] + len(report.deleted)
    if left_alone:
        count = format_count(left_alone, "tag or image", "tags and images")
        click.echo(f"left alone:   {count}, because of changes in Meridian.{advice}")
    if report.unconfirmed_lists:
        _warn_of_unconfirmed_lists(report.unconfirmed_lists)
    if report.refused_attachments:
        names = [refused.name for refused in report.refused_attachments]
        warn(f"a policy of the source refuses these attachments, so their images lack them: {first_names(names)}")
    if report.empty_repositories:
        warn(f"the source lists no tags for these repositories: {first_names(report.empty_repositories)}")
    if report.undated_tags:
        warn(
            f"the source has no usable time for {format_count(len(report.undated_tags), 'tag')}: "
            f"{first_names(report.undated_tags)}. Retention keeps such tags until their policy sets undated_tags"
        )
