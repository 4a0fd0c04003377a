"""The conversion of members and robots. Nobody gets an action that they lack in Harbor."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping
from datetime import UTC, datetime

import msgspec

from consensus.model.projects import qualified_name
from node.access import Action
from node.auth.kinds import BUILT_IN_ROLES, Member
from node.features.external.imports.harbor import members
from node.features.external.imports.harbor.draft import MEMBERS_FIELD, Draft, Unconvertible, valid_name
from node.features.external.imports.harbor.model import HarborMember, HarborRobot, RobotPermission
from node.features.external.imports.harbor.settings import HarborExport, ProjectExport
from node.resources.kinds import ORIGIN_FIELD

MAX_SUBJECTS = 256  # Of one role binding.
LATEST_EXPIRY_SECONDS = 2**35
ADMIN_USER_ID = 1  # This user is in Harbor's own database in every authentication mode.

Actions = frozenset[Action]

_ROLE_ACTIONS = {
    1: BUILT_IN_ROLES["maintainer"],  # Project admin.
    2: BUILT_IN_ROLES["writer"],  # Developer.
    3: BUILT_IN_ROLES["reader"],  # Guest.
    4: BUILT_IN_ROLES["writer"] | {Action.DELETE},  # Harbor's maintainer cannot manage members or robots.
    5: BUILT_IN_ROLES["reader"],  # Limited guest.
}
_ROBOT_ACTIONS = {
    "repository:list": Action.LIST,
    "repository:pull": Action.PULL,
    "repository:push": Action.PUSH,
    "repository:delete": Action.DELETE,
    "artifact:delete": Action.DELETE,
}
_PROVIDER_KINDS = {"ldap_auth": "LdapProvider", "oidc_auth": "OidcProvider"}
_FIRST_DN_VALUE = re.compile(r"\w+=([^,+\\\"=]+),")


class AccountConverter:
    """Converts the accounts of the projects in `targets`, which has their names in Meridian.

    `provider` is Meridian's name for the identity provider that Harbor uses, or "".
    """

    def __init__(self, draft: Draft, export: HarborExport, targets: Mapping[str, str], provider: str) -> None:
        self._draft = draft
        self._export = export
        self._targets = targets
        self._provider = provider
        self._projects = {project.name: project for project in export.projects if project.name in targets}
        self._users: dict[int, str] = {}  # The names of local users, by their ids in Harbor.
        self._roles = {actions: name for name, actions in BUILT_IN_ROLES.items()}
        self._grants = {name: defaultdict[str, set[Action]](set) for name in targets}  # By project and subject.

    def convert(self) -> None:
        """Add the users, robots, roles and role bindings."""
        for project in self._projects.values():
            for member in project.members:
                self._convert_member(project, member)
            for robot in project.robots:
                self._convert_robot(robot, project.name)
        for robot in self._export.robots:
            self._convert_robot(robot, "")
        for project in self._projects.values():
            self._add_bindings(project)

        self._ask_about_administrators()
        self._ask_about_credentials()

    def _ask_about_administrators(self) -> None:
        names = [user.username for user in self._export.users if user.sysadmin_flag or user.admin_role_in_auth]
        if configuration := self._export.configuration:
            is_ldap = self._export.auth_mode == "ldap_auth"
            group = configuration.ldap_group_admin_dn if is_ldap else configuration.oidc_admin_group
            names += [f"the group {group.value}"] if group.value else []
        for name in names:
            self._draft.ask(
                "",
                "system administrator",
                f"{name} has this role in Harbor. If you want, give an account the role admin",
            )

    def _ask_about_credentials(self) -> None:
        draft = self._draft
        created = [new for new in draft.documents if not draft.stored(new.kind, new.name, new.project)]
        users = ", ".join(sorted(new.name for new in created if new.kind == "User"))
        robots = ", ".join(sorted(new.qualified_name for new in created if new.kind == "Robot"))
        if users:
            draft.ask("", "passwords", f"Harbor does not export them. Run `meridian user update NAME` for {users}")
        if users and any(document.kind == "LdapProvider" for document in draft.foreign):
            draft.ask("", "local users", "each would hide the LDAP user of the same name. Remove such users")
        if robots:
            draft.ask("", "robot keys", f"Harbor does not export them. Run `meridian robot rotate NAME` for {robots}")

    def _convert_member(self, project: ProjectExport, member: HarborMember) -> None:
        if (member.entity_type, member.entity_id) == ("u", ADMIN_USER_ID):
            return  # Harbor adds its administrator to every project that it creates.

        setting = f"{'group' if member.entity_type == 'g' else 'member'} {member.entity_name}"
        if member.role_id not in _ROLE_ACTIONS or member.entity_type not in ("u", "g"):
            self._draft.ask(project.name, setting, "its role or its type is unknown")
            return

        try:
            subject = self._subject_of(member)
        except Unconvertible as error:
            self._draft.ask(project.name, setting, error)
            return
        self._grants[project.name][subject] |= _ROLE_ACTIONS[member.role_id]

    def _subject_of(self, member: HarborMember) -> str:
        """Return the subject that means the same people as a member. Raises Unconvertible."""
        mode = self._export.auth_mode
        is_user = member.entity_type == "u"
        if is_user and mode == "db_auth":
            return self._local_user(member.entity_name, member.entity_id)

        if mode not in _PROVIDER_KINDS:
            raise Unconvertible(f"it has no counterpart with the authentication mode {mode or 'unknown'}")
        if not self._provider:
            raise Unconvertible(f"create an {_PROVIDER_KINDS[mode]}, and name it with --identity-provider")
        kinds = {document.kind for document in self._draft.foreign if document.name == self._provider}
        if kinds & (set(_PROVIDER_KINDS.values()) - {_PROVIDER_KINDS[mode]}):
            raise Unconvertible(f"{self._provider} is not an {_PROVIDER_KINDS[mode]}")

        configuration = self._export.configuration
        if is_user and mode == "oidc_auth" and not (configuration and configuration.oidc_auto_onboard.value):
            raise Unconvertible("users may have chosen their names in Harbor, so this one could be another person's")
        name = self._ldap_group_name(member) if mode == "ldap_auth" and not is_user else member.entity_name
        subject = f"{'user' if is_user else 'group'}:{self._provider}/{name}"
        try:
            msgspec.convert(subject, Member)
        except msgspec.ValidationError:
            raise Unconvertible("the name is not valid in Meridian") from None
        return subject

    def _local_user(self, harbor_name: str, harbor_id: int) -> str:
        if harbor_id not in self._users:
            name = self._draft.earlier_name("User", harbor_id) or valid_name(harbor_name)
            if self._draft.is_taken("User", name):
                raise Unconvertible(f"user:{name} already exists in Meridian's rules, and may be another person")
            if self._draft.belongs_to_another("User", name, harbor_id):
                raise Unconvertible(f"user:{name} is from an earlier user of that name. Delete it, and import again")

            stored = self._draft.stored("User", name)
            self._users[harbor_id] = self._draft.add("User", name, stored.spec if stored else {}, harbor_id=harbor_id)
            if name != harbor_name:
                self._draft.note(
                    "", f"user {harbor_name}", f"the name is not valid in Meridian, so it is called {name}"
                )
        return f"user:{self._users[harbor_id]}"

    def _ldap_group_name(self, member: HarborMember) -> str:
        """Return the first value of a group's DN, by which Meridian knows it. Raises Unconvertible."""
        names = {}
        for group in self._export.groups:
            if match := _FIRST_DN_VALUE.match(group.ldap_group_dn):
                names[group.id] = match[1].strip()

        name = names.get(member.entity_id)
        if name is None:
            raise Unconvertible("its DN is missing or has special characters")
        if [other.casefold() for other in names.values()].count(name.casefold()) > 1:
            raise Unconvertible(f"several LDAP groups have the name {name}, which Meridian cannot tell apart")
        return name

    def _convert_robot(self, robot: HarborRobot, project: str) -> None:
        """Add a project's robot, or a system robot if `project` is ""."""
        setting = f"robot {robot.name}"
        # Harbor's names are robot$NAME and robot$PROJECT+NAME. A project's legacy robot$NAME keeps its prefix.
        wanted = robot.name.split("+" if project else "$", 1)[-1]
        spec: dict[str, object] = {"description": robot.description, "disabled": robot.disable}
        if robot.expires_at != -1:
            spec["expires"] = datetime.fromtimestamp(min(max(robot.expires_at, 1), LATEST_EXPIRY_SECONDS), UTC)

        target = self._targets[project] if project else ""
        try:
            name = self._draft.add("Robot", wanted, spec, target, harbor_id=robot.id)
        except Unconvertible as error:
            self._draft.ask(project, setting, error)
            return
        if name != wanted and self._draft.belongs_to_another("Robot", wanted, robot.id, target):
            reason = f"{wanted} is from an earlier robot of that name, so this one is called {name}. Delete {wanted}"
            self._draft.ask(project, setting, reason)
        elif name != wanted:
            self._draft.note(project, setting, f"its name is taken or invalid in Meridian, so it is called {name}")

        effects = {access.effect for permission in robot.permissions for access in permission.access}
        if effects - {"", "allow"}:
            self._draft.ask(project, setting, "it has a deny rule, so it gets no permissions")
            return
        for permission in robot.permissions:
            self._grant_to_robot(f"robot:{qualified_name(target, name)}", permission, project, setting)

    def _grant_to_robot(self, subject: str, permission: RobotPermission, project: str, setting: str) -> None:
        names = {f"{access.resource}:{access.action}" for access in permission.access}
        converted = names & _ROBOT_ACTIONS.keys() if permission.kind == "project" else set()
        actions = {_ROBOT_ACTIONS[name] for name in converted}
        if project and Action.PUSH in actions:  # Harbor implies this only for the robots of projects.
            actions.add(Action.PULL)
        if names - converted:
            left_out = ", ".join(sorted(names - converted))
            self._draft.note(project, setting, f"its permissions {left_out} on {permission.namespace} are left out")
        if not actions:
            return

        if permission.namespace == "*" and not project:
            covered = list(self._projects)
            self._draft.note(project, setting, "it covers only the imported projects, and no future ones")
        elif permission.namespace in self._projects and project in ("", permission.namespace):
            covered = [permission.namespace]
        else:
            covered = []
            self._draft.note(project, setting, f"its permissions on the project {permission.namespace} are left out")
        for name in covered:
            self._grants[name][subject] |= actions

    def _add_bindings(self, project: ProjectExport) -> None:
        forbidden = {Action.PUSH} if project.is_cache else set()  # Harbor refuses all pushes to a proxy cache.
        subjects_by_actions = defaultdict[Actions, list[str]](list)
        for subject, granted in sorted(self._grants[project.name].items()):
            if granted - forbidden:
                subjects_by_actions[frozenset(granted - forbidden)].append(subject)

        in_harbor = {}
        for actions, subjects in subjects_by_actions.items():
            try:
                in_harbor[self._role_for(actions)] = subjects
            except Unconvertible as error:
                self._draft.ask(project.name, f"permissions of {', '.join(subjects)}", error)

        target = self._targets[project.name]
        merged = self._merge(target, members.roles_by_subject(in_harbor.items()))
        for subject in merged.left_alone:
            text = "its role in Meridian differs from Harbor's, and stays as it is. Only --overwrite replaces it"
            self._draft.note(project.name, subject, text)

        record = dict(merged.record)
        for role, subjects in members.subjects_by_role(merged.granted).items():
            for start in range(0, len(subjects), MAX_SUBJECTS):
                batch = subjects[start : start + MAX_SUBJECTS]
                name = f"harbor-{role.removeprefix('harbor-')}"
                try:
                    self._draft.add("RoleBinding", name, {"subjects": batch, "role": role}, target)
                except Unconvertible as error:
                    self._draft.ask(project.name, f"permissions of {', '.join(batch)}", error)
                    record = {subject: roles for subject, roles in record.items() if subject not in batch}
        self._draft.record_members(target, members.subjects_by_role(record))

    def _merge(self, target: str, in_harbor: members.Roles) -> members.MergedMembers:
        stored = self._draft.stored("Project", target)
        if stored is None or ORIGIN_FIELD not in stored.spec or self._draft.overwrite:
            return members.MergedMembers(in_harbor, in_harbor, [])

        bindings = [
            document.spec
            for document in self._draft.imported
            if (document.kind, document.project) == ("RoleBinding", target)
        ]
        current = members.roles_by_subject((binding["role"], binding["subjects"]) for binding in bindings)
        record = stored.spec.get(MEMBERS_FIELD)
        recorded = None if record is None else members.roles_by_subject(record.items())
        return members.merge_members(in_harbor, current, recorded)

    def _role_for(self, actions: Actions) -> str:
        if actions not in self._roles:
            names = [action.value for action in Action if action in actions]
            self._roles[actions] = self._draft.add("Role", "-".join(("harbor", *names)), {"actions": names})
        return self._roles[actions]
