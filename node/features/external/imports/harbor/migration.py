"""The steps of `image import --from harbor`. Each one reads both registries, shows its plan, and carries it out."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, redirect_stdout
from dataclasses import dataclass
from pathlib import Path

import click
import msgspec

from consensus.model import globs
from consensus.model.names import Reference, RepositoryName, Tag
from consensus.model.projects import can_match_project, project_of
from consensus.model.rules import RETENTION_KIND
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.options import resource_kinds
from node.client.output import show_json, spinner
from node.client.previews import is_interactive
from node.features.content.catalog import api as catalog
from node.features.content.resources.api import AllResourcesQuery, list_all_resources
from node.features.external.client.bulk import POLICY_REFUSAL, BulkCopy, CopyFailure, CopyReport
from node.features.external.client.copy import CopyError, ImageCopier
from node.features.external.client.session import REPLICATION_HEADERS, RegistrySession
from node.features.external.client.spec import RemoteRegistry
from node.features.external.imports import run
from node.features.external.imports.harbor import changes, comparison, conversion, names, pulls, report
from node.features.external.imports.harbor.admission import refusing_settings
from node.features.external.imports.harbor.client import (
    API_PATH,
    RATE_LIMIT_SECONDS,
    HarborApi,
    HarborImages,
    HarborRepository,
)
from node.features.external.imports.harbor.comparison import COPIED_STATES, State
from node.features.external.imports.harbor.draft import Draft, Remark, owner_for
from node.features.external.imports.harbor.settings import HarborExport, SettingsReader
from node.features.external.imports.history import MeridianHistory
from node.features.identity.access.sessions import PermissionQuery, check_permission
from node.outbound import client_context, unguarded_client
from node.resources.kinds import KindCatalog
from node.units import format_count

STEPS = ("projects", "images", "rules")


@dataclass(frozen=True, kw_only=True)
class HarborOptions:
    """The options that only an import from Harbor has.

    Attributes:
        step: One of STEPS, or None for a dry run of all of them.
        renamed: Meridian's names for some projects.
        provider: Meridian's name for Harbor's identity provider, or "".
    """

    step: str | None
    renamed: dict[str, str]
    provider: str
    resources_file: Path | None
    yes: bool


class _ClusterVersion(msgspec.Struct):
    cluster_version: int


def new_draft(client: ApiClient, catalog: KindCatalog, owner: str, *, overwrite: bool) -> Draft:
    """Return an empty draft with Meridian's resources. Raises ClickException if the user is no administrator."""
    client.linearizable = True  # A stale list could lack the binding that makes a project public.
    if not client.call(check_permission, PermissionQuery(action="manage")).allowed:
        raise click.ClickException("an import from Harbor needs the permission manage. Log in as an administrator")

    existing = list(client.items(list_all_resources, AllResourcesQuery()))
    deleted = set() if overwrite else changes.deleted_resources(client, owner)
    version = client.decode(client.request("GET", "cluster/version", (), None), _ClusterVersion)
    return Draft(catalog, existing, owner, deleted, overwrite=overwrite, cluster_version=version.cluster_version)


class Migration:
    """One run of the command. Its methods raise ClickException."""

    def __init__(
        self, client: ApiClient, source: RemoteRegistry, copy: run.CopyOptions, options: HarborOptions
    ) -> None:
        self._client = client
        self._source = source
        self._copy = copy
        self._options = options
        self._steps = [options.step] if options.step else list(STEPS)
        self._draft = new_draft(client, resource_kinds(), owner_for(source.url), overwrite=copy.overwrite)
        self._report = report.HarborReport(steps=self._steps, dry_run=copy.dry_run)
        self._statuses: list[int] = []  # Of the failures. They decide the exit code.

        self._export = HarborExport()
        self._targets: dict[str, str] = {}  # Meridian's names of the projects that can be imported.
        self._harbor: dict[RepositoryName, HarborRepository] = {}
        self._history = self._new_history()
        self._states: dict[RepositoryName, dict[Reference, State]] = {}  # By Harbor's names.
        self._changes: list[changes.Change] = []

    def run(self) -> None:
        """Plan the steps, and carry out the chosen one unless this is a dry run."""
        self._client.timeout = SLOW_TIMEOUT_SECONDS
        with spinner("Reading Harbor and Meridian"):
            asyncio.run(self._read_harbor())
            self._compare()
            self._plan()
        self._write_file()

        # One broken repository must not hold up the copy of the others. Access and rules need the whole picture.
        is_blocked = bool(self._report.failures) and self._steps != ["images"]
        if not (self._copy.dry_run or is_blocked):
            self._confirm()
            self._carry_out()
        self._show()

        if self._report.failures:
            outcome = ", so nothing was changed" if is_blocked else ""
            raise run.failure(f"{format_count(len(self._report.failures), 'failure')}{outcome}", self._statuses)

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[tuple[HarborImages, ImageCopier]]:
        """Yield a client of Harbor, and a copier from there that moves only the tags that no client has set."""
        async with unguarded_client(client_context(self._source.ca_certificate)) as http:
            session = RegistrySession(http, self._source, REPLICATION_HEADERS)
            api = HarborApi(http, self._source, rate_limit_seconds=RATE_LIMIT_SECONDS)
            source = HarborImages(api, session, self._harbor, trust_lists=self._copy.trust_lists)
            with run.naming(self._source.url):
                await run.check_login(source)
            async with run.open_meridian(self._client, is_import=True) as target:
                copier = ImageCopier(
                    source,
                    target,
                    concurrency=self._copy.concurrency,
                    attempts=run.ATTEMPTS,
                    keep_tags=not self._copy.overwrite,
                    history=self._history,
                )
                yield source, copier

    async def _read_harbor(self) -> None:
        async with self._connect() as (source, copier):
            try:
                self._export = await SettingsReader(source.api, copier).read(self._selects_project)
            except CopyError as error:
                if not error.is_transient and await source.api.is_missing():
                    raise click.ClickException(
                        f"{self._source.url} does not seem to be Harbor 2, because it does not serve Harbor's API at "
                        f"{API_PATH}. To copy only the images, leave out --from harbor"
                    ) from None
                raise run.failure(f"cannot list the projects: {error}", [error.status]) from None

            self._add_failures(self._export.failures)
            await asyncio.to_thread(self._choose_names)
            await self._read_images(source, copier)

    def _selects_project(self, project: str) -> bool:
        patterns = self._copy.repositories
        return not patterns or any(can_match_project(glob, project) for glob in patterns)

    def _selects_repository(self, repository: str) -> bool:
        if self._steps == ["rules"]:  # The rules cover the whole project, so they need all of its pull times.
            return True
        return not self._copy.repositories or globs.matches(self._copy.repositories, repository)

    def _choose_names(self) -> None:
        projects = [project.project for project in self._export.projects]
        if unknown := self._options.renamed.keys() - self._export.project_ids.keys():
            raise click.ClickException(f"Harbor has no project named {min(unknown)}, which --map-project renames")
        if not projects and self._copy.repositories:
            raise click.ClickException("no project of Harbor matches --repository")

        def has_repositories(project: str) -> bool:
            return bool(self._client.first_repository(f"{project}/"))

        if "projects" in self._steps:
            self._targets, conflicts = names.choose_names(
                self._draft, projects, self._options.renamed, has_repositories
            )
        else:
            self._targets = names.created_names(self._draft, projects)
            reason = "this import has not created the project. Run --step projects, or leave it out with --repository"
            conflicts = {project.name: reason for project in projects if project.name not in self._targets}
            for name in names.opened_projects(self._draft, projects, self._targets):
                conflicts[name] = "the project is private in Harbor, but public in Meridian. Run --step projects"
                del self._targets[name]
        self._add_failures(CopyFailure(name, "listing", reason, 0) for name, reason in conflicts.items())

    async def _read_images(self, source: HarborImages, copier: ImageCopier) -> None:
        """Leave out the proxy caches. Harbor would list all tags of the other registry, and fetch each of them."""
        selected = []
        for project in self._export.projects:
            if project.name in self._targets and not project.is_cache:
                selected += [name for name in project.repository_names if self._selects_repository(name)]
        self._add_failures(await source.read_contents(copier, selected))
        if self._copy.repositories and self._steps == ["images"] and not (selected or self._report.failures):
            raise click.ClickException("no repository of Harbor matches --repository")

    def _target_of(self, repository: RepositoryName) -> RepositoryName:
        project, _, path = repository.value.partition("/")
        return RepositoryName(f"{self._targets[project]}/{path}")

    def _new_history(self) -> MeridianHistory:
        # A project without Harbor's rules still has clients in Harbor, whose pulls retention has not seen.
        with_rules = self._draft.projects_with(RETENTION_KIND)
        return MeridianHistory(
            self._client,
            overwrite=self._copy.overwrite,
            copy_deleted=self._copy.copy_deleted,
            keep_existing_tags=self._copy.keep_existing_tags,
            respects_retention=lambda repository: project_of(repository) in with_rules,
        )

    def _compare(self) -> None:
        projects = [project for project in self._export.projects if project.name in self._targets]
        copied = {self._targets[project.name]: project.name for project in projects if not project.is_cache}
        in_meridian = [
            RepositoryName(repository.name)
            for project in copied
            for repository in self._client.items(catalog.list_repositories, catalog.RepositoryQuery(project=project))
        ]
        self._history = self._new_history()
        self._history.read(in_meridian)
        meridian = self._history.repositories

        repositories = dict(self._harbor)
        listed = {name for project in projects for name in project.repository_names}
        for target in in_meridian:
            project, _, path = target.value.partition("/")
            name = f"{copied[project]}/{path}"
            if name not in listed and self._selects_repository(name):
                repositories[RepositoryName(name)] = HarborRepository(())

        self._states = {
            name: comparison.compare_repository(repository, meridian[self._target_of(name)], self._copy.tags)
            for name, repository in repositories.items()
        }
        self._report.comparison = comparison.summarize(copied.values(), self._states)

    def _plan(self) -> None:
        kinds: list[str] = []
        self._draft.decisions.update(self._export.unread)
        conversion.list_existing_rules(self._draft, self._targets)
        if "projects" in self._steps:
            refused = conversion.convert_projects(self._draft, self._export, self._targets, self._options.provider)
            self._add_failures(CopyFailure(name, "listing", reason, 0) for name, reason in refused.items())
            kinds += conversion.PROJECT_KINDS
        if "rules" in self._steps:
            conversion.convert_rules(self._draft, self._export, self._targets)
            kinds += conversion.RULE_KINDS

        self._changes = changes.plan_changes(self._draft, kinds, set(self._targets.values()))
        self._report.changes = [
            report.ResourceChange(change.action, change.resource, change.summary) for change in self._changes
        ]
        if self._export.unread and any(change.action != "create" for change in self._changes):
            reason = "some could not be read, so the plan may revoke access that Harbor grants. Use the account admin"
            self._add_failures([CopyFailure("Harbor's settings", "listing", reason, 0)])
        if self._steps == ["rules"]:
            self._check_counts()
            self._report.consequences = changes.preview_consequences(self._client, self._changes)
        self._collect_remarks()

    def _check_counts(self) -> None:
        """Refuse a new policy whose `keep_last` would count images that Harbor no longer has."""
        policies = changes.new_retention_policies(self._changes)
        for name, repository in self._harbor.items():
            target = self._target_of(name)
            tags = set[Tag]()
            for policy in policies.get(project_of(target.value), ()):
                if globs.matches(policy.repositories, target.value):
                    tags.update(comparison.displacing_tags(repository, self._history.repositories[target], policy))
            if tags:
                arguments = " ".join(f"{target}:{tag}" for tag in sorted(tags))
                reason = (
                    "Harbor has deleted some of the newest tags since their copy, so retention would keep those in "
                    f"place of older images that Harbor keeps. Run `meridian tag delete {arguments}`"
                )
                self._add_failures([CopyFailure(name.value, "listing", reason, 0)])

    def _collect_remarks(self) -> None:
        """Put the draft's remarks into the report, with those that follow from the latest comparison."""
        decisions = set(self._draft.decisions)
        notes = set(self._draft.notes)
        for found in self._report.comparison if self._steps != ["projects"] else ():
            incomplete = found.missing + found.outdated
            advice = self._advice_for_refusals(found.project)
            if incomplete and self._steps == ["rules"]:
                text = f"Meridian lacks {run.first_names(incomplete)}. Run --step images first"
                decisions.add(Remark(found.project, "images", text))
            elif incomplete and self._report.copied:
                text = f"Meridian still lacks {run.first_names(incomplete)}"
                decisions.add(Remark(found.project, "images", text))
            elif incomplete and advice:
                text = "Harbor can refuse to serve some images, SBOMs, and the provenance in an index"
                decisions.add(Remark(found.project, "images", text + advice))

            if found.set_in_meridian:
                text = f"clients have set them in Meridian, so they stay: {run.first_names(found.set_in_meridian)}"
                text += ". Only --overwrite moves them"
                decisions.add(Remark(found.project, "tags that differ", text))
            if found.deleted_in_meridian:
                text = f"only --copy-deleted copies them again: {run.first_names(found.deleted_in_meridian)}"
                notes.add(Remark(found.project, "deleted in Meridian", text))
        self._report.decisions = sorted(decisions)
        self._report.notes = sorted(notes)

    def _advice_for_refusals(self, name: str) -> str:
        """Return the sentence to append to a refusal in a project or repository, or "" if Harbor refuses nothing."""
        for project in self._export.projects:
            if project.name == project_of(name) and (settings := refusing_settings(project.project)):
                return f". To copy everything, turn off {settings} in Harbor during one run"
        return ""

    def _write_file(self) -> None:
        path = self._options.resources_file
        if path and not self._report.failures:
            try:
                changes.write_documents(path, self._changes)
            except OSError as error:
                raise click.ClickException(f"cannot write {path}: {error.strerror}") from None

    def _confirm(self) -> None:
        with redirect_stdout(sys.stderr):
            report.show_plan(self._report)
        asks = is_interactive() and not self._options.yes
        if asks and not click.confirm("Carry out this plan?", err=True):
            raise click.ClickException("nothing was changed")

    def _carry_out(self) -> None:
        if self._steps == ["images"]:
            planned = self._missing_names()
            result = asyncio.run(self._copy_images())
            with spinner("Comparing Harbor and Meridian"):
                self._compare()
            self._add_result(result, planned & self._missing_names())

        if self._steps != ["projects"]:
            with spinner("Recording pull times"):
                for name, repository in self._harbor.items():
                    pulls.record_pull_times(self._client, self._target_of(name), repository)

        with spinner("Applying resources"):
            failures, warnings = changes.apply_changes(self._client, self._changes)
        self._report.failures += failures
        self._statuses += [0] * len(failures)
        self._draft.decisions.update(warnings)
        self._collect_remarks()

    def _missing_names(self) -> set[str]:
        return {name for project in self._report.comparison for name in project.missing}

    async def _copy_images(self) -> CopyReport:
        async with self._connect() as (source, copier):
            if self._report.count(State.MISSING) or self._report.count(State.OUTDATED):
                await self._check_pulls(source, copier)

            for name, states in self._states.items():
                source.selected[name] = {reference for reference, state in states.items() if state in COPIED_STATES}
            bulk = BulkCopy(
                copier,
                prefix="",
                tags=self._copy.tags,
                workers=self._copy.concurrency,
                reset_times="outdated",
                renamed=self._targets,
            )
            async with run.showing_progress(bulk):
                result = await bulk.run(sorted(self._harbor), (), verify=False)

            if not result.not_attempted:  # Teams have kept pushing, pulling and deleting during the copy.
                await self._read_again(source, copier)
        return result

    async def _check_pulls(self, source: HarborImages, copier: ImageCopier) -> None:
        projects = [project for project in self._export.projects if project.name in self._targets]
        try:
            with spinner("Checking that Harbor does not count the copy as pulls"):
                counted = await pulls.find_counted_read(source, copier, projects)
        except CopyError as error:
            raise run.failure(f"cannot check whether the copy would count as pulls: {error}", [error.status]) from None
        if not counted:
            return

        finding = f"Harbor has counted the read of {counted} as a pull"
        advice = f"Make any proxy in front of Harbor pass on the User-Agent {REPLICATION_HEADERS['User-Agent']}"
        at_risk = [project.name for project in projects if not project.is_cache and pulls.depends_on_pulls(project)]
        if at_risk:
            raise click.ClickException(
                f"{finding}, so nothing was copied. The retention of {run.first_names(at_risk)} depends on pulls, and "
                f"could delete images that are in use. {advice}. If a client has just pulled that image, try again"
            )
        self._draft.ask("", "pull times", f"{finding}, so every copied image now looks used. {advice}")

    async def _read_again(self, source: HarborImages, copier: ImageCopier) -> None:
        for project in self._export.projects:
            if project.name in self._targets and not project.is_cache:
                self._add_failures(await SettingsReader(source.api, copier).read_repositories(project))
        await self._read_images(source, copier)

    def _add_result(self, result: CopyReport, still_missing: set[str]) -> None:
        self._report.copied = report.CopiedImages(result.tags, result.copied_blobs, result.copied_bytes)
        in_harbor = set[str]()
        for name, repository in self._harbor.items():
            references: list[Reference] = [*repository.tags, *repository.images]
            in_harbor.update(comparison.image_name(name, reference) for reference in references)

        # An image that was deleted in Harbor during the copy is not missing.
        self._add_failures(failure for failure in result.failures if failure.status != 404 or failure.name in in_harbor)
        unexplained = still_missing - {refused.name for refused in result.refused_attachments}
        if not self._report.failures:
            self._add_failures(CopyFailure(name, "verifying", "it has not arrived", 0) for name in sorted(unexplained))

        for refused in result.refused_attachments:
            text = "Harbor refuses to serve this attachment, so its image was copied without it"
            self._draft.ask("", refused.name, text + self._advice_for_refusals(refused.name))
        if result.not_attempted:
            self._draft.ask("", "copy", "it stopped early, because a registry is unavailable. Repeat this step")

    def _add_failures(self, failures: Iterable[CopyFailure]) -> None:
        for failure in failures:
            advice = self._advice_for_refusals(failure.name) if failure.status == POLICY_REFUSAL else ""
            remark = Remark("", failure.name, failure.reason + advice)
            if remark not in self._report.failures:
                self._report.failures.append(remark)
                self._statuses.append(failure.status)

    def _show(self) -> None:
        if self._copy.as_json:
            show_json(self._report)
        elif self._copy.dry_run:
            report.show_dry_run(self._report)
        else:
            report.show_result(self._report)
