"""The steps of `image import --from harbor` before and after the copy, and the file of resources that they write."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from pathlib import Path

import click
import msgspec
import yaml

from consensus.model import globs
from consensus.model.names import Digest, RepositoryName
from consensus.model.projects import project_of
from consensus.model.rules import RETENTION_KIND
from node.client.api import ApiClient
from node.features.content.resources.api import AllResourcesQuery, list_all_resources
from node.features.content.resources.documents import MAX_EXPANDED_BYTES, to_mapping
from node.features.external.client.bulk import CopyFailure
from node.features.external.client.copy import CopyError, ImageCopier
from node.features.external.client.session import RemoteError
from node.features.external.harbor.client import HarborImages
from node.features.external.harbor.conversion import convert, name_in_harbor
from node.features.external.harbor.draft import Draft, Omission, owner_for
from node.features.external.harbor.reservations import (
    MERGED,
    ReservationQuery,
    ReservationRequest,
    get_reservation,
    reserve_project,
)
from node.features.external.harbor.settings import HarborExport, ProjectExport, SettingsReader
from node.features.identity.access.sessions import PermissionQuery, check_permission
from node.schemas.resources import MAX_DOCUMENTS, ResourceDocument

_HEADER = """\
# Converted from Harbor by `meridian image import --from harbor`. Review it before you apply it.
# A project's retention policies are correct only together: harbor-remove-the-rest removes what the others do not keep.
# The file can contain the credentials of webhooks.
"""


class HarborReport(msgspec.Struct, frozen=True):
    """The result of a conversion. `resources` is the number of documents in `resources_file`."""

    resources_file: str
    resources: int
    not_converted: list[Omission]


def existing_resources(client: ApiClient) -> list[ResourceDocument]:
    """Return all of Meridian's resources. Raises ClickException if the user would see only some of them."""
    client.linearizable = True  # A stale list could lack the binding that makes a project public.
    if not client.call(check_permission, PermissionQuery(action="inspect")).allowed:
        raise click.ClickException(
            "an import from Harbor needs the permission inspect, to check that private images do not go to a project "
            "that others can read. Nothing was copied. Log in as an administrator, or ask for the role auditor"
        )
    return list(client.items(list_all_resources, AllResourcesQuery()))


@dataclass(frozen=True, kw_only=True)
class HarborImport:
    """The inputs of an import.

    Attributes:
        repositories: The globs that select the repositories, and with them the projects. Without any, all are selected.
        renamed: Meridian's names for some projects. These projects may be merged into existing ones.
        provider: Meridian's name for Harbor's identity provider, or "".
        existing: Meridian's resources.
        client: The client of Meridian's management API.
        dry_run: Whether no images will be copied, so that no names are reserved.
    """

    repositories: tuple[str, ...]
    renamed: Mapping[str, str]
    provider: str
    resources_file: Path
    existing: Sequence[ResourceDocument]
    client: ApiClient
    dry_run: bool
    _reserved: dict[str, tuple[ProjectExport, str]] = field(default_factory=dict, init=False)

    async def prepare(self, source: HarborImages, copier: ImageCopier) -> tuple[HarborReport, list[CopyFailure]]:
        """Convert the settings, write the file, and tell `source` what to copy. Return the report and the failures.

        Raises:
            CopyError: the projects of Harbor cannot be listed, or a project to rename does not exist.
            OSError: the file cannot be written.
        """
        export = await SettingsReader(source.api, copier).read(self._selects)
        if unknown := self.renamed.keys() - export.project_names:
            raise CopyError("source", RemoteError(f"has no project named {min(unknown)}, which --map-project renames"))

        draft = Draft(self.existing, owner_for(source.api.spec.url))
        targets = {project.name: self.renamed.get(project.name, project.name) for project in export.projects}
        check = _OwnershipCheck(self.client, source, copier)
        merged = set()
        for project in export.projects:
            name = targets[project.name]
            if list(targets.values()).count(name) > 1:
                source.refused[project.name] = f"would get several of Harbor's projects as {name}"
                continue
            if draft.was_imported("Project", name) and (earlier := name_in_harbor(draft, name)) != project.name:
                source.refused[project.name] = f"already has Harbor's project {earlier} as {name}"
                continue
            if draft.belongs_to_another("Project", name, project.project.project_id):
                source.refused[project.name] = f"has an earlier project of Harbor as {name}. Rename with --map-project"
                continue
            try:
                conflict = await check.conflict(draft, project, name)
            except CopyError as error:
                source.refused[project.name] = f"has images in {name}/ that could not be compared, because {error}"
                continue
            if conflict:
                if not self._asks_for_merge(draft, project.name):
                    source.refused[project.name] = f"{conflict}. Rename or merge the project with --map-project"
                elif _is_public(draft, name) and not project.project.is_set("public"):
                    source.refused[project.name] = f"has a public project {name}, which would expose private images"
                else:
                    merged.add(project.name)

        accepted = {name: targets[name] for name in targets if name not in source.refused}
        converted = convert(draft, export, accepted, self.provider, merged)
        for name, reason in source.refused.items():
            draft.omit(name, "project and its images", f"Meridian {reason}")
        for name in accepted.keys() - converted.keys():
            source.refused[name] = f"cannot have a project named {targets[name]}. Rename it with --map-project"
        _list_existing_rules(draft, converted)
        if not self.dry_run:
            await asyncio.to_thread(self._reserve_names, draft, export, converted, merged)

        source.accepted = set(converted)
        source.catalog = _repositories_to_copy(export)
        return self._write(draft), export.failures

    async def finish(self, source: HarborImages, copier: ImageCopier) -> list[CopyFailure]:
        """Record for each new project that it has only Harbor's images, without which its `Project` cannot be applied.

        Returns a failure for each project that has got other images during the copy, or cannot be compared.
        """
        check = _OwnershipCheck(self.client, source, copier)
        failures = []
        for name, (project, origin) in self._reserved.items():
            try:
                conflict, index = await check.compare_images(project, name, origin)
            except CopyError as error:
                failures.append(CopyFailure(project.name, "verifying", str(error), error.status))
                continue
            if conflict:
                failures.append(CopyFailure(project.name, "verifying", f"Meridian {conflict}", 0))
            else:
                await asyncio.to_thread(self.client.call, reserve_project, ReservationRequest(name, origin, index))
        return failures

    def _reserve_names(self, draft: Draft, export: HarborExport, names: Mapping[str, str], merged: set[str]) -> None:
        """Record the origin of the images that go into projects without a `Project` resource."""
        existing = {document.name for document in self.existing if document.kind == "Project"}
        for project in export.projects:
            name = names.get(project.name)
            if name is None or name in existing or project.repositories == []:
                continue
            origin = MERGED if project.name in merged else draft.origin(project.project.project_id)
            self.client.call(reserve_project, ReservationRequest(name, origin))
            if origin != MERGED:
                self._reserved[name] = (project, origin)

    def _asks_for_merge(self, draft: Draft, project: str) -> bool:
        """Return whether --map-project maps this project to its own name, or to a project that exists."""
        name = self.renamed.get(project)
        return name is not None and (name == project or draft.is_taken("Project", name))

    def _selects(self, project: str) -> bool:
        return not self.repositories or _may_match_within(self.repositories, project)

    def _write(self, draft: Draft) -> HarborReport:
        size_bytes = len(msgspec.json.encode(draft.documents))
        if len(draft.documents) > MAX_DOCUMENTS or size_bytes > MAX_EXPANDED_BYTES:
            draft.omit("", "size of the file", "it is too large to apply. Select fewer projects with --repository")

        omissions = sorted(set(draft.omissions))
        comments = "".join(f"# - {omission}\n" for omission in omissions)
        documents = yaml.safe_dump_all(map(to_mapping, draft.documents), sort_keys=False, explicit_start=True)
        content = f"{_HEADER}#\n# Not converted, or not exactly:\n{comments}{documents}"
        path = _write_new_file(self.resources_file, content.encode())
        return HarborReport(str(path), len(draft.documents), omissions)


@dataclass(frozen=True)
class _OwnershipCheck:
    """The check that a project's name does not belong to another team, whose images Harbor's rules would expose."""

    client: ApiClient
    source: HarborImages
    copier: ImageCopier

    async def conflict(self, draft: Draft, project: ProjectExport, name: str) -> str:
        """Return what Meridian has under the name that did not come from Harbor, as a phrase, or "".

        Raises:
            CopyError: the images cannot be compared.
        """
        if draft.was_imported("Project", name):
            return ""
        if draft.is_taken("Project", name):
            return f"already has a project named {name}"
        for document in draft.foreign:
            if document.kind == "Upstream" and project_of(document.spec["prefix"]) == name:
                return f"already caches another registry under {name}/"

        conflict, _ = await self.compare_images(project, name, draft.origin(project.project.project_id))
        return conflict

    async def compare_images(self, project: ProjectExport, name: str, origin: str) -> tuple[str, int]:
        """Look in Harbor for each manifest under the name that no earlier run has checked.

        Returns a conflict or "", and the log index up to which the comparison is complete. Raises CopyError.
        """
        page = await asyncio.to_thread(self.client.call, get_reservation, ReservationQuery(name))
        if page.origin not in ("", origin):
            return f"has reserved {name}/ for images from {page.origin}", 0
        if project.repositories is None and (page.origin or page.items):
            raise CopyError("source", RemoteError("did not list the project's repositories"))

        index = page.index
        names_in_harbor = {known.name for known in project.repositories or ()}
        while True:
            for manifest in page.items:
                counterpart = f"{project.name}/{manifest.repository.partition('/')[2]}"
                if counterpart not in names_in_harbor or not await self._is_in_harbor(counterpart, manifest.digest):
                    return f"already has other images in {manifest.repository}, such as {manifest.digest}", 0
            if page.next is None:
                return "", index
            page = await asyncio.to_thread(self.client.call, get_reservation, ReservationQuery(name, page.next))

    async def _is_in_harbor(self, repository: str, digest: str) -> bool:
        has_manifest = partial(self.source.has_manifest, RepositoryName(repository), Digest.parse(digest))
        return bool(await self.copier.call("source", has_manifest))


def _may_match_within(patterns: Sequence[str], project: str) -> bool:
    """Return whether any of the globs can match a repository of a project."""
    first_segments = tuple(glob.partition("/")[0] for glob in patterns)
    crosses_segments = any("**" in segment for segment in first_segments)
    return crosses_segments or globs.matches(first_segments, project)


def _is_public(draft: Draft, project: str) -> bool:
    documents = (document for document in draft.foreign if (document.kind, document.name) == ("Project", project))
    return any(document.spec.get("public") for document in documents)


def _list_existing_rules(draft: Draft, projects: Mapping[str, str]) -> None:
    """List Meridian's own role bindings and retention policies that apply to Harbor's images once they are copied."""
    for document in draft.foreign:
        if document.kind == "RoleBinding" and document.spec.get("effect") != "deny":
            setting = "access"
            effect = "also grants access"
        elif document.kind == RETENTION_KIND:
            setting = "retention"
            effect = "can also remove the images"
        else:
            continue

        patterns = document.spec["repositories"]
        reached = [project for project, target in projects.items() if _may_match_within(patterns, target)]
        reason = f"Meridian's {document.kind} {document.qualified_name} {effect}"
        if len(reached) == len(projects) > 1:
            draft.omit("", f"{setting} in all projects", reason)
            continue
        for project in reached:
            draft.omit(project, setting, reason)


def _repositories_to_copy(export: HarborExport) -> list[str]:
    """Leave out the proxy caches. Harbor would list all tags of the other registry, and fetch each of them."""
    projects = [project for project in export.projects if not project.is_cache]
    return [repository.name for project in projects for repository in project.repositories or ()]


def _write_new_file(wanted: Path, content: bytes) -> Path:
    """Write a private file, and return its path. If another file has the name, the new one gets a number."""
    for number in count(1):
        path = wanted.with_stem(f"{wanted.stem}-{number}") if number > 1 else wanted
        try:
            with open(path, "xb", opener=partial(os.open, mode=0o600)) as file:
                file.write(content)
        except FileExistsError:
            if not path.is_file() or path.read_bytes() != content:
                continue
        break
    return path
