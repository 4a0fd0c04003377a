"""Reading Harbor's projects and their settings. Whatever the account may not read is recorded, and left out."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from urllib.parse import quote

from consensus.system.tasks import run_all
from node.features.external.client.bulk import CopyFailure
from node.features.external.client.copy import CopyError, ImageCopier
from node.features.external.imports.harbor import model
from node.features.external.imports.harbor.client import HarborApi
from node.features.external.imports.harbor.draft import Remark

_REPOSITORIES = "repositories"


@dataclass
class ProjectExport:
    """The settings of one project.

    The repositories and the immutability rules are None if they could not be read. `allowlist` is the project's own, or
    the system's if the project uses that.
    """

    project: model.HarborProject
    repositories: list[model.NamedObject] | None = None
    immutability: list[model.HarborRule] | None = None
    retention: model.HarborRetention | None = None
    allowlist: model.CveAllowlist = field(default_factory=model.CveAllowlist)
    members: list[model.HarborMember] = field(default_factory=list)
    robots: list[model.HarborRobot] = field(default_factory=list)
    webhooks: list[model.HarborWebhook] = field(default_factory=list)
    quota: model.HarborQuota | None = None
    endpoint: model.HarborEndpoint | None = None
    labels: list[model.NamedObject] = field(default_factory=list)
    preheat_policies: list[model.NamedObject] = field(default_factory=list)

    @property
    def name(self) -> str:
        """The project's name in Harbor."""
        return self.project.name

    @property
    def repository_names(self) -> list[str]:
        """The names of the repositories, which start with the project's. Harbor cannot list those of another one."""
        return [found.name for found in self.repositories or () if found.name.startswith(f"{self.name}/")]

    @property
    def limit_bytes(self) -> int | None:
        """The project's quota, or None if it has no limit."""
        storage = self.quota.hard.get("storage", -1) if self.quota else -1
        return None if storage == -1 else storage

    @property
    def is_cache(self) -> bool:
        """Whether the project is a proxy cache."""
        return self.project.registry_id > 0


@dataclass
class HarborExport:
    """The settings of an installation.

    `unread` lists the parts that are missing. `failures` has those that a retry may get, or without which images are
    missing too.
    """

    projects: list[ProjectExport] = field(default_factory=list)
    project_ids: dict[str, int] = field(default_factory=dict)  # By name, including the projects that are not selected.
    auth_mode: str = ""
    configuration: model.HarborConfiguration | None = None
    users: list[model.HarborUser] = field(default_factory=list)
    groups: list[model.HarborGroup] = field(default_factory=list)
    robots: list[model.HarborRobot] = field(default_factory=list)
    labels: list[model.NamedObject] = field(default_factory=list)
    replication_rules: list[model.NamedObject] = field(default_factory=list)
    unread: list[Remark] = field(default_factory=list)
    failures: list[CopyFailure] = field(default_factory=list)


class SettingsReader:
    """One reading of the settings. `copier` limits and retries the requests."""

    def __init__(self, api: HarborApi, copier: ImageCopier) -> None:
        self._api = api
        self._copier = copier
        self._export = HarborExport()

    async def read(self, is_selected: Callable[[str], bool]) -> HarborExport:
        """Read the installation and the selected projects. Raises CopyError if the projects cannot be listed."""
        export = self._export
        projects = await self._copier.call("source", partial(self._api.get_all, "/projects", model.HarborProject))
        export.project_ids = {project.name: project.project_id for project in projects or ()}
        selected = [project for project in projects or () if is_selected(project.name)]
        selected.sort(key=lambda project: project.name)
        export.projects = await run_all(self._read_project(project) for project in selected)

        info = await self._get("", "authentication mode", "/systeminfo", model.SystemInfo)
        export.auth_mode = info.auth_mode if info else ""
        if export.auth_mode in ("oidc_auth", "ldap_auth"):
            export.configuration = await self._get("", "configuration", "/configurations", model.HarborConfiguration)
        if export.auth_mode == "ldap_auth":
            export.groups = await self._list("", "groups", "/usergroups", model.HarborGroup) or []

        users = await self._list("", "users", "/users", model.HarborUser)
        if users is None:
            reason = "only a system administrator is certain to see every project, so compare the list with Harbor's"
            export.unread.append(Remark("", "other projects", reason))
        export.users = users or []
        export.robots = await self._list("", "system robots", "/robots", model.HarborRobot) or []
        export.labels = await self._list("", "labels", "/labels", model.NamedObject, scope="g") or []
        rules = await self._list("", "replication rules", "/replication/policies", model.NamedObject)
        export.replication_rules = rules or []
        return export

    async def read_repositories(self, export: ProjectExport) -> list[CopyFailure]:
        """Read the list of a project's repositories, and return the failures of this reader."""
        path = f"/projects/{quote(export.name, safe='')}/repositories"
        export.repositories = await self._list(export.name, _REPOSITORIES, path, model.NamedObject)
        return self._export.failures

    async def _read_project(self, project: model.HarborProject) -> ProjectExport:
        export = ProjectExport(project)
        name = project.name
        number = project.project_id
        by_name = f"/projects/{quote(name, safe='')}"
        by_id = f"/projects/{number}"  # Harbor would take a name that consists of digits for an id.
        read = partial(self._list, name)

        await self.read_repositories(export)
        export.immutability = await read("immutability rules", f"{by_id}/immutabletagrules", model.HarborRule)
        export.members = await read("members", f"{by_id}/members", model.HarborMember) or []
        export.robots = await read("robots", "/robots", model.HarborRobot, q=f"Level=project,ProjectID={number}") or []
        export.webhooks = await read("webhooks", f"{by_id}/webhook/policies", model.HarborWebhook) or []
        export.labels = await read("labels", "/labels", model.NamedObject, scope="p", project_id=number) or []
        export.preheat_policies = await read("preheat policies", f"{by_name}/preheat/policies", model.NamedObject) or []

        if retention_id := project.metadata.get("retention_id"):
            path = f"/retentions/{quote(retention_id, safe='')}"
            export.retention = await self._get(name, "retention policy", path, model.HarborRetention)
        await self._read_quota_and_endpoint(export)

        has_own_allowlist = project.metadata.get("reuse_sys_cve_allowlist", "true").lower() in ("false", "0")
        if has_own_allowlist:
            export.allowlist = project.cve_allowlist
        elif project.is_set("prevent_vul"):
            allowlist = await self._get(name, "system's CVE allowlist", "/system/CVEAllowlist", model.CveAllowlist)
            export.allowlist = allowlist or export.allowlist
        return export

    async def _read_quota_and_endpoint(self, export: ProjectExport) -> None:
        """Read these from the summary, which needs no system permission, and then ask for what that lacks."""
        project = export.project
        summary = await self._get(
            export.name, "summary", f"/projects/{project.project_id}/summary", model.HarborSummary
        )
        export.quota = summary.quota if summary else None
        if export.quota is None:
            query = {"reference": "project", "reference_id": project.project_id}
            quotas = await self._list(export.name, "quota", "/quotas", model.HarborQuota, **query)
            export.quota = quotas[0] if quotas else None

        if export.is_cache:
            path = f"/registries/{project.registry_id}"
            endpoint = await self._get(export.name, "registry endpoint and its login", path, model.HarborEndpoint)
            export.endpoint = endpoint or (summary.registry if summary else None)

    async def _get[T: model.HarborObject](self, project: str, subject: str, path: str, kind: type[T]) -> T | None:
        return await self._attempt(project, subject, partial(self._api.get, path, kind))

    async def _list[T: model.HarborObject](
        self, project: str, subject: str, path: str, kind: type[T], **query: object
    ) -> list[T] | None:
        return await self._attempt(project, subject, partial(self._api.get_all, path, kind, **query))

    async def _attempt[R](self, project: str, subject: str, request: Callable[[], Awaitable[R]]) -> R | None:
        """Return the result of a request, or record its failure."""
        try:
            return await self._copier.call("source", request)
        except CopyError as error:
            if error.is_transient or subject == _REPOSITORIES:
                reason = f"cannot read the {subject}: {error}"
                self._export.failures.append(CopyFailure(project or "Harbor", "listing", reason, error.status))
            self._export.unread.append(Remark(project, subject, f"could not be read: {error}"))
            return None
