"""The parts of Harbor's responses that the import uses (`api/v2.0/swagger.yaml` in goharbor/harbor).

Harbor leaves out most fields that have Go's zero value, so the defaults here are those values.
"""

from __future__ import annotations

from typing import Any

import msgspec


class HarborObject(msgspec.Struct, frozen=True, kw_only=True):
    """The base class of the objects. Most have an id, which is unique within their list."""

    id: int = 0


class AllowedCve(HarborObject, frozen=True):
    """An entry of an allowlist."""

    cve_id: str = ""


class CveAllowlist(HarborObject, frozen=True):
    """The vulnerabilities that do not block pulls. `expires_at` is in Unix seconds, or None for never."""

    items: list[AllowedCve] = []
    expires_at: int | None = None


class HarborProject(HarborObject, frozen=True):
    """A project. It is a proxy cache if it has a `registry_id`."""

    project_id: int
    name: str
    registry_id: int = 0
    metadata: dict[str, str] = {}
    cve_allowlist: CveAllowlist = CveAllowlist()

    def is_set(self, key: str) -> bool:
        """Return whether a setting in the metadata is on."""
        return self.metadata.get(key, "").lower() in ("true", "1")


class NamedObject(HarborObject, frozen=True):
    """A repository, whose name includes the project, or a label, a replication rule or a preheat policy."""

    name: str
    description: str = ""


class HarborTag(HarborObject, frozen=True):
    """A tag. Its push time changes when it is moved."""

    name: str
    push_time: str = ""


class Accessory(HarborObject, frozen=True):
    """A signature, an SBOM or another artifact that belongs to an image."""

    digest: str


class HarborArtifact(HarborObject, frozen=True):
    """An image. The lists leave out accessories, and the children of indexes unless they have tags."""

    digest: str
    push_time: str = ""
    pull_time: str = ""
    tags: list[HarborTag] = []
    accessories: list[Accessory] = []


class HarborMember(HarborObject, frozen=True):
    """The role of a user (type "u") or of a group (type "g") in a project."""

    entity_name: str = ""
    entity_type: str = ""
    entity_id: int = 0
    role_id: int = 0


class HarborUser(HarborObject, frozen=True):
    """A user."""

    user_id: int = 0
    username: str = ""
    sysadmin_flag: bool = False
    admin_role_in_auth: bool = False


class HarborGroup(HarborObject, frozen=True):
    """A group of an identity provider. The name of an LDAP group is only a label."""

    group_name: str = ""
    ldap_group_dn: str = ""


class RobotAccess(HarborObject, frozen=True):
    """One action on one type of object."""

    resource: str = ""
    action: str = ""
    effect: str = ""


class RobotPermission(HarborObject, frozen=True):
    """The actions of a robot in one namespace, which is a project, "*" for all projects, or "/" for the system."""

    kind: str = ""
    namespace: str = ""
    access: list[RobotAccess] = []


class HarborRobot(HarborObject, frozen=True):
    """A robot. `expires_at` is in Unix seconds, or -1 for never."""

    name: str
    description: str = ""
    disable: bool = False
    expires_at: int = 0
    permissions: list[RobotPermission] = []


class HarborQuota(HarborObject, frozen=True):
    """The limits of a project. The key "storage" has bytes, or -1 for no limit."""

    hard: dict[str, int] = {}


class RuleSelector(HarborObject, frozen=True):
    """A condition on repositories or tags. `extras` is JSON that decides about untagged artifacts."""

    kind: str = ""
    decoration: str = ""
    pattern: str = ""
    extras: str = ""


class HarborRule(HarborObject, frozen=True):
    """A retention rule or an immutability rule."""

    disabled: bool = False
    action: str = ""
    template: str = ""
    params: dict[str, Any] = {}
    tag_selectors: list[RuleSelector] = []
    scope_selectors: dict[str, list[RuleSelector]] = {}


class RetentionTrigger(HarborObject, frozen=True):
    """The schedule of a retention policy, which is the setting "cron"."""

    kind: str = ""
    settings: dict[str, Any] = {}


class HarborRetention(HarborObject, frozen=True):
    """The retention policy of a project."""

    algorithm: str = ""
    rules: list[HarborRule] = []
    trigger: RetentionTrigger = RetentionTrigger()


class WebhookTarget(HarborObject, frozen=True):
    """A receiver, whose type is "http" or "slack"."""

    type: str = ""
    address: str = ""
    auth_header: str = ""
    skip_cert_verify: bool = False
    payload_format: str = ""


class HarborWebhook(HarborObject, frozen=True):
    """A webhook policy."""

    name: str = ""
    enabled: bool = False
    event_types: list[str] = []
    targets: list[WebhookTarget] = []


class EndpointCredential(HarborObject, frozen=True):
    """The login for another registry. Harbor never returns the secret."""

    access_key: str = ""


class HarborEndpoint(HarborObject, frozen=True):
    """Another registry. `credential` is None if it could not be read, or if there is none."""

    url: str = ""
    type: str = ""
    insecure: bool = False
    ca_certificate: str = ""
    credential: EndpointCredential | None = None


class HarborSummary(HarborObject, frozen=True):
    """The summary of a project, which its members may read."""

    quota: HarborQuota | None = None
    registry: HarborEndpoint | None = None


class SystemInfo(HarborObject, frozen=True):
    """The public facts about an installation."""

    auth_mode: str = ""


class BooleanSetting(HarborObject, frozen=True):
    """One setting of an installation."""

    value: bool = False


class TextSetting(HarborObject, frozen=True):
    """One setting of an installation."""

    value: str = ""


class HarborConfiguration(HarborObject, frozen=True):
    """The settings of an installation. Without `oidc_auto_onboard`, OIDC users choose their own names."""

    oidc_auto_onboard: BooleanSetting = BooleanSetting()
    oidc_admin_group: TextSetting = TextSetting()
    ldap_group_admin_dn: TextSetting = TextSetting()
