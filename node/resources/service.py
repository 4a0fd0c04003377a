"""Changes to resources: validate the documents, compare them with the state, and propose the differences atomically."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Literal

import msgspec

from consensus.errors import InvalidCommand
from consensus.model.projects import NO_PROJECT, PROJECT_KIND, repositories_of, split_name
from consensus.model.resource_index import StoredResource
from consensus.proposer import Proposer, current_actor
from consensus.state.commands.base import CommandResult, ResultStatus
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.resources import Section
from consensus.system import clock, entropy
from node.access import ALL_REPOSITORIES, Action, Caller, Forbidden
from node.cluster.client import ClusterClient
from node.config.schema import Config
from node.config.unit_fields import parse_spec
from node.errors import Conflict, InvalidRequest, NotFound, Problem, SecretUnavailable, TooLarge
from node.metadata.consistency import LinearizableReader
from node.resources import glob_limits, origins, revocations
from node.resources.deletions import AccompanyingWrites, deletion_warnings, find_side_effects
from node.resources.impact import ImpactEstimator
from node.resources.keys import Keyring
from node.resources.kinds import HIDDEN_FIELD, ORIGIN_FIELD, InvalidField, KindGroup, ResourceKind, Review
from node.resources.plan import Approval, Key, Plan, Pruning, Wanted, read_plan
from node.resources.references import check_references
from node.resources.results import result_of
from node.resources.singletons import omitted_fields
from node.resources.validation import find_kind, validate
from node.runtime.time_slices import in_slices
from node.schemas.resources import (
    BLOCK_POLICY,
    MANUAL_OWNER,
    ApplyRequest,
    ApplyResult,
    ResourceChange,
    ResourceDocument,
)
from node.telemetry.logs import timestamp

RETRY_SECONDS = 10.0  # How long a change is planned again while other changes keep invalidating it.
MAX_BACKOFF_SECONDS = 0.1
MAX_PROBLEMS = 20


class ResourceService:
    """The operations that change resources.

    Besides the errors that each method lists, they can raise StateUnconfirmed, LogFull and LogUnavailable. `approve`
    sees the writes of every change and of its dry run, and raises Conflict to refuse them.
    """

    def __init__(
        self,
        kinds: Iterable[ResourceKind[Any]],
        *,
        read: LinearizableReader,
        proposer: Proposer,
        keyring: Keyring,
        config: Config,
        cluster: ClusterClient,
        impact: ImpactEstimator,
        approve: Callable[[Caller, Collection[ResourceWrite]], Awaitable[Approval]],
    ) -> None:
        self.impact = impact
        self.kinds: Mapping[str, ResourceKind[Any]] = {
            kind.name: kind for kind in sorted(kinds, key=lambda kind: kind.name)
        }
        self._read = read
        self._proposer = proposer
        self._keyring = keyring
        self._config = config
        self._cluster = cluster
        self.approve = approve

    def find_kind(self, text: str) -> ResourceKind[Any]:
        """Return the kind that a user has named. Raises NotFound."""
        return find_kind(text, self.kinds)

    def to_document(self, stored: StoredResource) -> ResourceDocument:
        """Return a stored resource as the API shows it, without its secrets."""
        project, name = split_name(stored.name)
        return ResourceDocument(
            kind=stored.kind,
            project=project,
            name=name,
            spec=self.kinds[stored.kind].document_spec(stored.spec),
            version=stored.version,
            owner=stored.owner,
            updated=timestamp(stored.time_ms),
            updated_by=stored.actor,
        )

    async def apply(
        self,
        request: ApplyRequest,
        *,
        path: str = "resources[{}].",
        caller: Caller,
        deletions: Iterable[ResourceDocument] = (),
        has_side_effects: bool = True,
    ) -> ApplyResult:
        """Create or replace the request's resources, and optionally prune others, as one atomic change.

        `path` formats the position of a document as the prefix of the fields in errors. The same change deletes
        the resources in `deletions`, provided that they still have their versions. Without `has_side_effects`, the
        `on_change` functions of the kinds are skipped.

        Raises:
            Forbidden: the caller may not manage one of the resources, either as it is or as it would be.
            InvalidRequest: a document is invalid, or contradicts other resources.
            Conflict: a resource does not have the version or the origin that its document states.
            TooLarge: the changes do not fit in one command.
            SecretUnavailable: a secret cannot be encrypted now.
        """
        if request.prune and not caller.allows(Action.MANAGE):
            if not request.project:
                raise Forbidden(f"access denied: {caller.name} may prune only one project; name it with --project")
            caller.authorize(Action.GRANT, repositories_of(request.project))
        if request.prune and not (request.owner or request.project):
            raise InvalidRequest(Problem("pruning needs an owner or a project, which limit what it deletes", "owner"))

        cluster_version = await self._read(lambda txn: txn.cluster_version)
        wanted = await self._validate(request, path, cluster_version, caller)
        wanted |= {Key.of(document): _deletion(Key.of(document), document.version) for document in deletions}
        pruning = Pruning(request.owner, request.project, _lacks_owner(request)) if request.prune else None
        return await self._change(wanted, pruning, caller, dry_run=request.dry_run, has_side_effects=has_side_effects)

    async def _validate(
        self, request: ApplyRequest, path: str, cluster_version: int, caller: Caller
    ) -> dict[Key, Wanted]:
        wanted: dict[Key, Wanted] = {}
        problems: list[Problem] = []
        async for position, given in in_slices(enumerate(request.resources), current_actor.get().share):
            project = given.project or (NO_PROJECT if given.kind == PROJECT_KIND else request.project)
            # An export has the owner `manual` for what commands have created, and its pipeline must prune those too.
            is_taken_over = request.owner and given.owner == MANUAL_OWNER and not given.holds_blocks
            owner = request.owner if is_taken_over else given.owner or request.owner
            if given.kind == PROJECT_KIND and not caller.allows(Action.MANAGE):
                owner = ""  # This keeps the stored owner, which decides which pipeline deletes the project.
            document = msgspec.structs.replace(given, owner=owner, project=project)
            key = Key.of(document)
            entry = Wanted(document, None, path.format(position))
            if request.project and key.project != request.project:
                problems.append(entry.problem(f"the request is limited to the project {request.project}", "project"))
            if key in wanted:
                problems.append(entry.problem("the request contains this resource twice", "name"))
            try:
                spec = validate(document, self.kinds, cluster_version)
                wanted[key] = Wanted(document, spec, entry.path)
            except InvalidRequest as error:
                problems += [entry.problem(*problem) for problem in error.problems]
            if len(problems) >= MAX_PROBLEMS:
                break

        if problems:
            raise InvalidRequest(*problems)
        return wanted

    async def delete(self, kind: str, name: str, version: int | None, *, dry_run: bool, caller: Caller) -> ApplyResult:
        """Delete the resource with a qualified name, provided that it has `version` if that is given.

        Raises:
            Forbidden: the caller may not manage the resource.
            NotFound: the kind or the resource does not exist.
            Conflict: the resource has another version, or is a project that still has resources.
        """
        key = Key(self.find_kind(kind).name, name)
        return await self._change({key: _deletion(key, version)}, None, caller, dry_run=dry_run)

    async def delete_project(self, project: str, *, dry_run: bool, caller: Caller) -> ApplyResult:
        """Delete a project together with its resources. It raises the errors of `delete`."""
        caller.authorize(Action.MANAGE)
        existing = await self._read(partial(read_plan, self._sections_of(project)))
        keys = {Key(PROJECT_KIND, project), *existing.current}
        wanted = {key: _deletion(key, None) for key in sorted(keys)}
        return await self._change(wanted, None, caller, dry_run=dry_run)

    async def _change(
        self,
        wanted: dict[Key, Wanted],
        pruning: Pruning | None,
        caller: Caller,
        *,
        dry_run: bool,
        has_side_effects: bool = True,
    ) -> ApplyResult:
        deadline = clock.monotonic() + RETRY_SECONDS
        while True:
            plan = await self._plan(wanted, pruning, caller, dry_run=dry_run)
            reviews = await self._review(plan, wanted, caller, dry_run=dry_run)
            await check_references(self._read, self.kinds, plan, wanted, caller)
            plan.approval = await self.approve(caller, plan.writes.values())
            plan.warnings += await deletion_warnings(self._read, self.kinds, plan, caller)
            if has_side_effects:
                plan.side_effects = await find_side_effects(self._read, self.kinds, plan, caller)
                plan.warnings += [warning for effects in plan.side_effects for warning in effects.warnings]
            if dry_run:
                return await self._preview(plan, wanted, reviews, caller)
            old_problems = await self._find_problems(plan)
            if not plan.writes or await self._commit(plan):
                plan.warnings += sorted(await self._find_problems(plan) - old_problems)
                return result_of(plan, wanted, reviews, dry_run=dry_run)

            if clock.monotonic() > deadline:
                raise Conflict("other clients keep changing these resources; nothing was changed, so retry later")
            await asyncio.sleep(entropy.fraction() * MAX_BACKOFF_SECONDS)

    async def _find_problems(self, plan: Plan) -> set[str]:
        """Return the current problems that the written kinds know of, in the projects that the plan can affect."""
        searches = {(self.kinds[key.kind].find_problems, key.project or None) for key in plan.writes}
        problems = set[str]()
        for find, project in searches:
            if find:
                problems.update(await self._read(partial(find, project=project)))
        return problems

    async def _preview(
        self, plan: Plan, wanted: dict[Key, Wanted], reviews: list[Review], caller: Caller
    ) -> ApplyResult:
        """Return the result of a dry run, with the effective specs and the consequences for existing images."""
        async for position, change in in_slices(enumerate(plan.changes), current_actor.get().share):
            if change.after:
                kind = self.kinds[change.kind]
                stored_spec = parse_spec(change.after.spec, kind.spec_type)
                spec_with_secrets = stored_spec | (wanted[Key.of(change.after)].spec or {})
                effective_spec = kind.effective_spec(spec_with_secrets)
                plan.changes[position] = msgspec.structs.replace(change, effective_spec=effective_spec)

        scope = set()
        for key in plan.writes:  # The accounts of a project can have roles in other projects.
            stays_in_project = key.project and (key.kind == PROJECT_KIND or self.kinds[key.kind].has_selector)
            scope.add(repositories_of(key.project) if stays_in_project else ALL_REPOSITORIES)

        writes = dict(plan.writes)
        for effects in plan.side_effects:
            writes = {Key(write.kind, write.name): write for write in await self._read(effects.find_writes)} | writes

        impact = await self.impact.estimate(list(writes.values()), caller, scope)
        return msgspec.structs.replace(result_of(plan, wanted, reviews, dry_run=True), impact=impact)

    async def _plan(self, wanted: dict[Key, Wanted], pruning: Pruning | None, caller: Caller, *, dry_run: bool) -> Plan:
        pruned_sections = self._pruned_sections(pruning)
        sections = set(pruned_sections)
        if pruning and not pruning.project:
            sections |= {Section(kind, None) for kind in self.kinds}
        async for key, entry in in_slices(wanted.items(), current_actor.get().share):
            self._authorize_project(caller, key)  # A stranger must not make the gateway read many projects.
            sections |= {key.section, *self._dependencies(key, is_deletion=entry.spec is None)}
        plan = await self._read(partial(read_plan, sections))

        async for key, entry in in_slices(wanted.items(), current_actor.get().share):
            stored = plan.current.get(key)
            self._authorize_change(caller, key, entry, stored)
            if not (self.kinds[key.kind].is_account and revocations.only_disables(entry, stored)):
                _check_preconditions(entry, stored)
            if stored and self.kinds[key.kind].singleton:
                _check_nothing_is_omitted(entry, self.to_document(stored))
            origins.check_origin(entry, stored, caller)
            spec, changed_secrets = await self._seal(entry, stored, dry_run=dry_run)
            if spec is not None:
                spec = self.kinds[key.kind].with_credentials(caller, key.name, stored, spec, dry_run=dry_run)
            stored_owner = stored.owner if stored else ""
            self._add(plan, key, spec, entry.document.owner or stored_owner, changed_secrets)
            if spec is None and entry.document.version is None and caller.allows(Action.MANAGE):
                # An account that keeps changing its own credentials must not be able to prevent its deletion.
                plan.writes[key] = msgspec.structs.replace(plan.writes[key], expected=None)
        if pruning:
            self._prune(plan, wanted, pruning, caller)
        if not caller.allows(Action.MANAGE):
            self._limit_delegation(plan, caller)
        async for position, key in in_slices(enumerate(plan.writes), current_actor.get().share):
            if self.kinds[key.kind].is_account:
                revocations.protect(plan, key, position, wanted.get(key))

        self._check_projects(plan, wanted)
        self._check_counts(plan, wanted)
        self._check_case(plan, wanted)
        self._check_globs(plan, wanted)

        # A concurrent change to an account counts as the later one, because any user could otherwise prevent pruning.
        fixed_sections = {section for section in pruned_sections if not self.kinds[section.kind].is_account}
        for section in fixed_sections | self._relied_on(plan, wanted, caller):
            is_read = section in plan.mod_indexes  # Pruning in all projects reads whole kinds instead.
            plan.relied_on.add(section if is_read else Section(section.kind, None))
        return plan

    def _sections_of(self, project: str) -> set[Section]:
        """Return the sections that make up a project."""
        kinds = [kind.name for kind in self.kinds.values() if kind.max_per_project]
        return {Section(kind, project) for kind in (PROJECT_KIND, *kinds)}

    def _pruned_sections(self, pruning: Pruning | None) -> set[Section]:
        """Return the sections that must not change during pruning. No project can delay that of the whole cluster."""
        if pruning is None:
            return set()
        if not pruning.project:
            return {Section(kind, NO_PROJECT) for kind in self.kinds}

        sections = self._sections_of(pruning.project)
        for kind, _ in list(sections):
            sections |= {Section(related, pruning.project) for related in self.kinds[kind].related}
            sections |= _cluster_wide_dependencies(self.kinds[kind])
        return sections

    def _dependencies(self, key: Key, *, is_deletion: bool) -> set[Section]:
        """Return the sections that decide whether a write to a resource is valid."""
        kind = self.kinds[key.kind]
        if key.kind == PROJECT_KIND:
            return self._sections_of(key.project) if is_deletion else set()
        if key.project == NO_PROJECT:
            return {Section(related, None if kind.affects_projects else NO_PROJECT) for related in kind.related}

        sections = {Section(related, key.project) for related in kind.related} | _cluster_wide_dependencies(kind)
        return sections if is_deletion else {Section(PROJECT_KIND, key.project), *sections}

    def _relied_on(self, plan: Plan, wanted: dict[Key, Wanted], caller: Caller) -> set[Section]:
        is_administrator = caller.allows(Action.MANAGE)
        # A document that needs no write must still be unchanged when the others are written. A project must not delay
        # an administrator, though, so its change counts as the later one unless the document states a version. The
        # same holds for an account, which changes with its credentials.
        sections = set()
        for key, entry in wanted.items():
            must_not_delay = self.kinds[key.kind].is_account or (is_administrator and bool(key.project))
            may_change = must_not_delay and entry.document.version is None
            if key not in plan.writes and not may_change:
                sections.add(key.section)

        for key, write in plan.writes.items():
            if revocations.is_always_valid(plan, key):
                continue
            dependencies = self._dependencies(key, is_deletion=write.spec is None)
            if is_administrator and self.kinds[key.kind].is_independent:
                dependencies = {section for section in dependencies if section.kind != key.kind}
            sections |= dependencies
            if not is_administrator:  # Concurrent requests must not exceed `max_per_project`.
                sections.add(key.section)
        return sections

    def _prune(self, plan: Plan, wanted: dict[Key, Wanted], pruning: Pruning, caller: Caller) -> None:
        for key, stored in sorted(plan.current.items()):
            project, name = split_name(key.name)
            if (key.kind, name) == BLOCK_POLICY:  # An export leaves it out.
                continue
            is_pruned_project = key.kind == PROJECT_KIND and key.name == pruning.project
            if key in wanted or is_pruned_project or not pruning.selects(project, stored.owner):
                continue
            if self.kinds[key.kind].singleton:
                plan.warnings.append(f"{key.kind} {key.name} is not pruned; to reset a field, set it to null")
                continue
            if pruning.lacks_owner:
                message = "every document names an owner, but pruning would delete the resources that have none"
                raise InvalidRequest(Problem(f"{message}; give the owner whose resources to prune", "owner"))

            if reason := caller.why_not_manage(key.kind, key.name, self.kinds[key.kind].without_secrets(stored.spec)):
                plan.warnings.append(f"{key.kind} {key.name} is not pruned: {reason}")
            else:
                self._add(plan, key, None, stored.owner)

    def _check_projects(self, plan: Plan, wanted: dict[Key, Wanted]) -> None:
        """Require every resource that names a project to have that project after the change."""
        remaining = plan.specs_after()
        for key in remaining:
            project_key = Key(PROJECT_KIND, key.project)
            if not key.project or project_key in remaining:
                continue
            if key in wanted:
                message = f"the project {key.project} does not exist; run `meridian project create {key.project}` first"
                raise InvalidRequest(wanted[key].problem(message, "project"))
            if project_key in plan.writes:
                raise Conflict(
                    f"the project {key.project} still has resources, such as {key.kind} {key.name}; "
                    "`meridian project delete` deletes them too"
                )

    def _check_counts(self, plan: Plan, wanted: dict[Key, Wanted]) -> None:
        counts = Counter(key.section for key in plan.specs_after())
        for key, entry in reversed(wanted.items()):
            kind = self.kinds[key.kind]
            holder = "project" if entry.document.project else "cluster"
            limit = kind.max_per_project if entry.document.project else kind.max_count
            if key not in plan.current and counts[key.section] > limit:
                message = f"a {holder} can have at most {limit} resources of this kind"
                raise InvalidRequest(entry.problem(message, "kind"))

    def _check_case(self, plan: Plan, wanted: dict[Key, Wanted]) -> None:
        """Refuse a new name that people would mistake for another. Stored and imported pairs can stay."""
        spellings: dict[Key, str] = {}
        for key in plan.specs_after():  # The stored resources come first.
            if not self.kinds[key.kind].has_caseless_names:
                continue
            first = spellings.setdefault(Key(key.kind, key.name.lower()), key.name)
            if first != key.name and key not in plan.current and not wanted[key].document.spec.get(ORIGIN_FIELD):
                message = f"the name differs from that of {first} only in case; choose another name"
                raise InvalidRequest(wanted[key].problem(message, "name"))

    def _check_globs(self, plan: Plan, wanted: dict[Key, Wanted]) -> None:
        """Limit the globs of projects."""
        limited = defaultdict[Section, list[Key]](list)
        for key, write in plan.writes.items():
            if write.spec is not None and self.kinds[key.kind].glob_fields and key.project:
                limited[key.section].append(key)

        before = _by_section({key: stored.spec for key, stored in plan.current.items()})
        after = _by_section(plan.specs_after())
        for section, keys in limited.items():
            if excess := glob_limits.first_excess(self.kinds[section.kind], before[section], after[section], keys):
                key, reason = excess
                raise InvalidRequest(wanted[key].problem(reason, "spec"))

    def _authorize_project(self, caller: Caller, key: Key) -> None:
        """Require an administrator, or a maintainer of the resource's project. No refusal reveals what exists."""
        if caller.allows(Action.MANAGE):
            return
        if key.kind != PROJECT_KIND and not self.kinds[key.kind].max_per_project:
            raise _refusal(caller, key, "only an administrator can change resources of this kind")
        if reason := caller.why_not_maintain(key.project):
            raise _refusal(caller, key, reason)

    def _authorize_change(self, caller: Caller, key: Key, entry: Wanted, stored: StoredResource | None) -> None:
        """Require that the caller may manage the resource both as it is and as it would be."""
        if caller.allows(Action.MANAGE):
            return
        if key.kind == PROJECT_KIND and (stored is None or entry.spec is None):
            raise _refusal(caller, key, "creating or deleting a project needs the permission manage")

        stored_spec = self.kinds[key.kind].without_secrets(stored.spec) if stored else None
        keeps_owner = stored is not None and entry.document.owner in ("", stored.owner)
        keeps_secrets = entry.document.spec.keys().isdisjoint(self.kinds[key.kind].secret_fields)
        if keeps_owner and keeps_secrets and entry.spec == stored_spec:
            return  # A pipeline can apply a file that lists its own robot.

        for spec in (entry.spec, stored_spec):
            if spec is not None and (reason := caller.why_not_manage(key.kind, key.name, spec)):
                raise _refusal(caller, key, reason)

    def _limit_delegation(self, plan: Plan, caller: Caller) -> None:
        for authorize in dict.fromkeys(self.kinds[key.kind].authorize for key in plan.writes):
            if authorize:
                authorize(caller, plan.changes)

    def _add(self, plan: Plan, key: Key, spec: bytes | None, owner: str, changed: tuple[str, ...] = ()) -> None:
        project, name = split_name(key.name)
        stored = plan.current.get(key)
        before = self.to_document(stored) if stored else None
        describe = partial(ResourceChange, kind=key.kind, project=project, name=name, before=before)
        if stored and (stored.spec, stored.owner) == (spec, owner):
            plan.changes.append(describe(action="unchanged", after=before))
            return

        after = None
        action: Literal["created", "updated", "deleted"] = "deleted"
        if spec is not None:
            visible_spec = self.kinds[key.kind].document_spec(spec)
            after = ResourceDocument(kind=key.kind, project=project, name=name, spec=visible_spec, owner=owner)
            action = "updated" if stored else "created"
        plan.writes[key] = ResourceWrite(key.kind, key.name, spec, stored.version if stored else 0, owner)
        plan.changes.append(describe(action=action, after=after, changed_secrets=changed))

    async def _seal(
        self, entry: Wanted, stored: StoredResource | None, *, dry_run: bool
    ) -> tuple[bytes | None, tuple[str, ...]]:
        """Return the spec to store, with its secrets encrypted, and the names of the secrets that change.

        A secret that the document omits or repeats keeps its stored value.
        """
        if entry.spec is None:
            return None, ()
        kind = self.kinds[entry.document.kind]
        spec = entry.spec
        old = msgspec.json.decode(stored.spec) if stored else {}
        sealed = {name: value for name, value in spec.items() if name not in kind.secret_fields}

        omitted = []
        for name in kind.secret_fields:
            purpose = kind.secret_purpose(Key.of(entry.document).name, name)
            if name in old and name not in spec and name not in entry.document.spec:
                sealed[name] = old[name]
                omitted.append(name)
            elif name in old and name in spec and await self._is_same_secret(old[name], spec[name], purpose):
                sealed[name] = old[name]
            elif name in spec:
                sealed[name] = "" if dry_run else await self._keyring.encrypt(spec[name], purpose)

        moved = [scope for scope in kind.secret_scope if kind.value_of(scope, old) != kind.value_of(scope, sealed)]
        if moved and omitted:
            raise InvalidRequest(entry.problem(f"{moved[0]} has changed, so supply it again", f"spec.{omitted[0]}"))

        sealed |= {name: old[name] for name in (ORIGIN_FIELD, HIDDEN_FIELD) if name in old}
        if stored and msgspec.json.encode(sealed, order="sorted") == msgspec.json.encode(old, order="sorted"):
            return stored.spec, ()  # Another release may have stored the fields in another order.

        changed_secrets = tuple(name for name in kind.secret_fields if sealed.get(name) != old.get(name))
        return msgspec.json.encode(sealed), changed_secrets

    async def _is_same_secret(self, encrypted: str, secret: str, purpose: str) -> bool:
        with suppress(SecretUnavailable):  # Supplying a secret again must work even if its key has been lost.
            return await self._keyring.decrypt(encrypted, purpose) == secret
        return False

    async def _review(self, plan: Plan, wanted: dict[Key, Wanted], caller: Caller, *, dry_run: bool) -> list[Review]:
        kinds = (self.kinds[key.kind] for key in plan.writes)
        related_by_function = {kind.review: kind.related for kind in kinds if kind.review}
        is_delegated = not caller.allows(Action.MANAGE)

        reviews = []
        for function, related in related_by_function.items():
            before = plan.rows(related, changed=False)
            after = plan.rows(related, changed=True)
            cluster = self._cluster
            review = Review(
                before, after, dry_run, cluster.this_member, cluster, self._config, wanted, is_delegated=is_delegated
            )
            try:
                await function(review)
            except ValueError as error:
                reviewed = [key for key in plan.writes if self.kinds[key.kind].review is function]
                entries = [wanted[key] for key in reviewed if key in wanted]
                raise InvalidRequest(_review_problem(error, entries)) from error
            reviews.append(review)
        return reviews

    async def _commit(self, plan: Plan) -> bool:
        """Propose the writes and record their version in the plan. Return False if the plan is out of date."""
        functions = {key: on_delete for key in plan.deleted if (on_delete := self.kinds[key.kind].on_delete)}
        accompanying = AccompanyingWrites(self._read, functions, plan.side_effects)
        result = await accompanying.commit(partial(self._propose, plan), plan.writes)
        if result.status is ResultStatus.DONE and not await accompanying.finish(self._proposer):
            plan.warnings.append(
                "some grants or keys that should have ended remain, because clients keep changing them"
            )

        for position, change in enumerate(plan.changes):
            if change.after and change.action != "unchanged":
                after = msgspec.structs.replace(change.after, version=result.index)
                plan.changes[position] = msgspec.structs.replace(change, after=after)
        return result.status is ResultStatus.DONE

    async def _propose(self, plan: Plan, accompanying: tuple[ResourceWrite, ...]) -> CommandResult:
        writes = (*plan.writes.values(), *accompanying)
        access_kinds = {kind.name for kind in self.kinds.values() if kind.group is KindGroup.ACCESS}
        changes_access = all(write.kind in access_kinds for write in writes)
        try:
            command = WriteResources(
                (*writes, *plan.approval.pinned), plan.preconditions(), plan.merges(), changes_access
            )
            return await self._proposer.propose(command)
        except InvalidCommand as error:
            raise TooLarge(
                f"cannot make {len(plan.writes)} changes at once ({error}); apply fewer resources, without pruning"
            ) from error


def _lacks_owner(request: ApplyRequest) -> bool:
    """Return whether the documents suggest that the request was meant to name an owner."""
    owners = {document.owner for document in request.resources}
    owners.discard(MANUAL_OWNER)  # Every export of a project has documents with this owner.
    return bool(owners) and "" not in owners and not request.owner


def _cluster_wide_dependencies(kind: ResourceKind[Any]) -> set[Section]:
    """Return the cluster-wide sections that decide whether a write to a project's resource is valid."""
    unneeded = {kind.name} if kind.is_reviewed_per_project else set()
    return {Section(related, NO_PROJECT) for related in set(kind.related) - unneeded}


def _by_section(specs: Mapping[Key, bytes]) -> defaultdict[Section, dict[Key, bytes]]:
    sections = defaultdict[Section, dict[Key, bytes]](dict)
    for key, spec in specs.items():
        sections[key.section][key] = spec
    return sections


def _deletion(key: Key, version: int | None) -> Wanted:
    project, name = split_name(key.name)
    return Wanted(ResourceDocument(kind=key.kind, project=project, name=name, spec={}, version=version), None, "")


def _refusal(caller: Caller, key: Key, reason: str) -> Forbidden:
    return Forbidden(f"access denied: {caller.name} may not change {key.kind} {key.name}: {reason}")


def _check_preconditions(entry: Wanted, stored: StoredResource | None) -> None:
    document = entry.document
    if entry.spec is None and stored is None:
        raise NotFound(f"{document.kind} {Key.of(document).name} not found")

    stored_version = stored.version if stored else 0
    if document.version not in (None, stored_version):
        state = f"has version {stored_version}" if stored else "does not exist"
        message = f"expected version {document.version}, but the resource {state}"
        if stored and document.version:
            message += f", because {stored.actor} has changed it in the meantime"
        raise Conflict(entry.problem(message, "version"))


def _check_nothing_is_omitted(entry: Wanted, current: ResourceDocument) -> None:
    omitted = ", ".join(omitted_fields(current.spec, entry.document.spec))
    if omitted:
        change = "deleting it" if entry.spec is None else "this document"
        message = (
            f"{change} would reset {omitted}. Keep each field that is set now, or reset it with null; "
            f"`meridian edit {current.kind}` starts from the current values"
        )
        raise InvalidRequest(entry.problem(message, "spec"))


def _review_problem(error: ValueError, entries: list[Wanted]) -> Problem:
    """Locate the error of a review at the document that it names, or else at the first one."""
    message = str(error)
    field = f"spec.{error.field}" if isinstance(error, InvalidField) else "spec"
    for entry in entries:
        if f"{entry.document.kind} {Key.of(entry.document).name} " in message:
            return Problem(message, f"{entry.path}{field}")
    return Problem(message, f"{entries[0].path}spec" if entries else "")
