"""The names that Harbor's projects have in Meridian."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence

from consensus.model.projects import PROJECT_KIND, project_of
from node.features.external.imports.harbor.draft import Draft
from node.features.external.imports.harbor.model import HarborProject
from node.resources.kinds import ORIGIN_FIELD


def created_names(draft: Draft, projects: Sequence[HarborProject]) -> dict[str, str]:
    """Return Meridian's names for those of Harbor's projects that an earlier run has created."""
    names = {project.name: draft.earlier_name(PROJECT_KIND, project.project_id) for project in projects}
    return {name: target for name, target in names.items() if target}


def opened_projects(draft: Draft, projects: Sequence[HarborProject], names: Mapping[str, str]) -> list[str]:
    """Return those of Harbor's private projects that are public in Meridian, where they have these names."""
    opened = []
    for project in projects:
        stored = draft.stored(PROJECT_KIND, names.get(project.name, ""))
        if stored and stored.spec.get("public") and not project.is_set("public"):
            opened.append(project.name)
    return opened


def choose_names(
    draft: Draft, projects: Sequence[HarborProject], renamed: Mapping[str, str], has_repositories: Callable[[str], bool]
) -> tuple[dict[str, str], dict[str, str]]:
    """Return Meridian's names for the projects that can be imported, and for each of the others the reason why not.

    `renamed` has the names that the user has chosen. `has_repositories` gets the name of a project in Meridian.
    """
    created = created_names(draft, projects)
    wanted = {project.name: renamed.get(project.name, project.name) for project in projects} | created
    counts = Counter(wanted.values())

    names = {}
    conflicts = {}
    for name, target in wanted.items():
        if renamed.get(name, target) != target:
            conflicts[name] = f"it has been imported as {target}. Leave out its --map-project"
        elif name in created:
            names[name] = target
        elif counts[target] > 1:
            conflicts[name] = f"another project of Harbor gets the name {target}. Rename one with --map-project"
        elif use := _use_of_name(draft, target, has_repositories):
            conflicts[name] = (
                f"Meridian already has {use}. Rename Harbor's project with --map-project {name}=NAME. To let its "
                f"members and rules apply to Meridian's images too, apply Project {target} with `owner: {draft.owner}`"
            )
        elif _has_origin(draft, target):
            conflicts[name] = f"{target} comes from another project of Harbor. Rename it with --map-project {name}=NAME"
        else:
            names[name] = target
    return names, conflicts


def _use_of_name(draft: Draft, name: str, has_repositories: Callable[[str], bool]) -> str:
    """Describe what Meridian has under a project's name, or return "" if the name is free or the import owns it."""
    if draft.stored(PROJECT_KIND, name):
        return ""
    for document in draft.foreign:
        if (document.kind, document.name) == (PROJECT_KIND, name):
            return f"a project {name}" + (f" with the owner {document.owner}" if document.owner else "")
        if document.kind == "Upstream" and project_of(document.spec["prefix"]) == name:
            return f"the Upstream {document.name} under {name}/"
    return f"repositories under {name}/" if has_repositories(name) else ""


def _has_origin(draft: Draft, name: str) -> bool:
    stored = draft.stored(PROJECT_KIND, name)
    return stored is not None and ORIGIN_FIELD in stored.spec
