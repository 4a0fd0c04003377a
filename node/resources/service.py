"""Changes to resources: validate the documents, compare them with the state, and propose the differences atomically."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal, NamedTuple

import msgspec

from consensus.errors import InvalidCommand
from consensus.proposer import Proposer
from consensus.state.commands import ResourceWrite, ResultStatus, WriteResources
from consensus.state.resources import StoredResource, list_resources
from consensus.state.view import ReadTxn, ResourceRows
from consensus.system import clock, entropy
from node.access import UNRESTRICTED, Action, Caller, Forbidden
from node.cluster.client import ClusterClient
from node.cluster.this_member import ThisMember
from node.errors import Conflict, InvalidRequest, NotFound, Problem, SecretUnavailable, TooLarge
from node.metadata.background_reads import BackgroundReader
from node.resources.keys import Keyring
from node.resources.kinds import HIDDEN_FIELD, ResourceKind, Review
from node.resources.validation import unknown_kind_message, validate
from node.schemas.resources import ApplyRequest, ApplyResult, ResourceChange, ResourceDocument
from node.telemetry.logs import timestamp

RETRY_SECONDS = 10.0  # How long a change is planned again while other changes keep invalidating it.
MAX_BACKOFF_SECONDS = 0.1
MAX_PROBLEMS = 20


class _Key(NamedTuple):
    kind: str
    name: str


@dataclass(frozen=True, slots=True)
class _Wanted:
    """The requested state of one resource. `spec` is None for a deletion, and `path` locates it in the request."""

    document: ResourceDocument
    spec: dict[str, Any] | None
    path: str

    def problem(self, message: str, field_path: str) -> Problem:
        return Problem(f"{self.document.kind} {self.document.name}: {message}", f"{self.path}{field_path}".rstrip("."))


@dataclass(slots=True)
class _Plan:
    """The resources of the relevant kinds, the mod indexes of those kinds, and the changes to make."""

    current: dict[_Key, StoredResource]
    mod_indexes: dict[str, int]
    changes: list[ResourceChange] = field(default_factory=list)
    writes: dict[_Key, ResourceWrite] = field(default_factory=dict)

    def rows(self, kinds: Iterable[str], *, changed: bool) -> ResourceRows:
        specs: dict[_Key, bytes | None] = {key: stored.spec for key, stored in self.current.items()}
        if changed:
            specs |= {key: write.spec for key, write in self.writes.items()}
        return [(kind, name, spec) for (kind, name), spec in specs.items() if kind in kinds and spec is not None]


class ResourceService:
    """The operations that change resources. `read` must be linearizable.

    Besides the errors that each method lists, they can raise StateUnconfirmed, LogFull and LogUnavailable.
    """

    def __init__(
        self,
        kinds: Iterable[ResourceKind[Any]],
        *,
        read: BackgroundReader,
        proposer: Proposer,
        keyring: Keyring,
        this_member: ThisMember,
        cluster: ClusterClient,
    ) -> None:
        self.kinds: Mapping[str, ResourceKind[Any]] = {
            kind.name: kind for kind in sorted(kinds, key=lambda kind: kind.name)
        }
        self._read = read
        self._proposer = proposer
        self._keyring = keyring
        self._this_member = this_member
        self._cluster = cluster

    def find_kind(self, text: str) -> ResourceKind[Any]:
        """Return the kind with a name, ignoring case and accepting the plural.

        Raises:
            NotFound: there is no such kind.
        """
        for name, kind in self.kinds.items():
            if text.lower() in (name.lower(), f"{name.lower()}s", f"{name.lower().removesuffix('y')}ies"):
                return kind
        raise NotFound(unknown_kind_message(text, self.kinds))

    def to_document(self, stored: StoredResource) -> ResourceDocument:
        """Return a stored resource as the API shows it, without its secrets."""
        return ResourceDocument(
            kind=stored.kind,
            name=stored.name,
            spec=self.kinds[stored.kind].without_secrets(stored.spec),
            version=stored.version,
            owner=stored.owner,
            updated=timestamp(stored.time_ms),
            updated_by=stored.actor,
        )

    async def apply(
        self, request: ApplyRequest, *, path: str = "resources[{}].", caller: Caller = UNRESTRICTED
    ) -> ApplyResult:
        """Create or replace the request's resources, and optionally prune others, as one atomic change.

        `path` formats the position of a document as the prefix of the fields in errors.

        Raises:
            Forbidden: the caller may not manage one of the resources, either as it is or as it would be.
            InvalidRequest: a document is invalid, or contradicts other resources.
            Conflict: a resource does not have the version that its document states.
            TooLarge: the changes do not fit in one command.
            SecretUnavailable: a secret cannot be encrypted now.
        """
        if request.prune:
            caller.authorize(Action.MANAGE)
        all_have_owners = bool(request.resources) and all(document.owner for document in request.resources)
        if request.prune and not request.owner and all_have_owners:
            message = "every document names an owner, but pruning would delete the resources that have none"
            raise InvalidRequest(Problem(f"{message}; give the owner whose resources to prune", "owner"))

        cluster_version = await self._read(lambda txn: txn.cluster_version)
        wanted = self._validate(request, path, cluster_version)
        prune_owner = request.owner if request.prune else None
        return await self._change(wanted, prune_owner, caller, dry_run=request.dry_run)

    def _validate(self, request: ApplyRequest, path: str, cluster_version: int) -> dict[_Key, _Wanted]:
        wanted: dict[_Key, _Wanted] = {}
        problems: list[Problem] = []
        for position, given in enumerate(request.resources):
            document = msgspec.structs.replace(given, owner=given.owner or request.owner)
            key = _Key(document.kind, document.name)
            entry = _Wanted(document, None, path.format(position))
            if key in wanted:
                problems.append(entry.problem("the request contains this resource twice", "name"))
            try:
                spec = validate(document, self.kinds, cluster_version)
                wanted[key] = _Wanted(document, spec, entry.path)
            except InvalidRequest as error:
                problems += [entry.problem(*problem) for problem in error.problems]
            if len(problems) >= MAX_PROBLEMS:
                break

        if problems:
            raise InvalidRequest(*problems)
        return wanted

    async def delete(
        self, kind: str, name: str, version: int | None, *, dry_run: bool, caller: Caller = UNRESTRICTED
    ) -> ApplyResult:
        """Delete a resource, provided that it has `version` if that is given.

        Raises:
            Forbidden: the caller may not manage the resource.
            NotFound: the kind or the resource does not exist.
            Conflict: the resource has another version.
        """
        document = ResourceDocument(kind=self.find_kind(kind).name, name=name, spec={}, version=version)
        wanted = {_Key(document.kind, name): _Wanted(document, None, "")}
        return await self._change(wanted, None, caller, dry_run=dry_run)

    async def _change(
        self, wanted: dict[_Key, _Wanted], prune_owner: str | None, caller: Caller, *, dry_run: bool
    ) -> ApplyResult:
        deadline = clock.monotonic() + RETRY_SECONDS
        while True:
            plan = await self._plan(wanted, prune_owner, caller, dry_run=dry_run)
            reviews = await self._review(plan, wanted, caller, dry_run=dry_run)
            if dry_run or not plan.writes or await self._commit(plan, pruning=prune_owner is not None):
                return _result(plan, wanted, reviews, dry_run=dry_run)

            if clock.monotonic() > deadline:
                raise Conflict("other clients keep changing these resources; nothing was changed, so retry later")
            await asyncio.sleep(entropy.fraction() * MAX_BACKOFF_SECONDS)

    async def _plan(
        self, wanted: dict[_Key, _Wanted], prune_owner: str | None, caller: Caller, *, dry_run: bool
    ) -> _Plan:
        kinds = {*self.kinds} if prune_owner is not None else self._with_related({kind for kind, _ in wanted})
        plan = await self._read(partial(_read_kinds, kinds))
        for key, entry in wanted.items():
            stored = plan.current.get(key)
            self._authorize(caller, entry, stored)
            _check_preconditions(entry, stored)
            spec, changed_secrets = await self._seal(entry, stored, dry_run=dry_run)
            stored_owner = stored.owner if stored else ""
            self._add(plan, key, spec, entry.document.owner or stored_owner, changed_secrets)

        for key, stored in sorted(plan.current.items()):
            if stored.owner == prune_owner and key not in wanted:
                self._add(plan, key, None, stored.owner)

        counts = Counter(kind for kind, _, _ in plan.rows(kinds, changed=True))
        for key, entry in reversed(wanted.items()):
            limit = self.kinds[key.kind].max_count
            if key not in plan.current and counts[key.kind] > limit:
                raise InvalidRequest(
                    entry.problem(f"a cluster can have at most {limit} resources of this kind", "kind")
                )
        return plan

    def _authorize(self, caller: Caller, entry: _Wanted, stored: StoredResource | None) -> None:
        if caller.allows(Action.MANAGE):
            return

        kind = entry.document.kind
        name = entry.document.name
        reason = "" if entry.spec is None else caller.why_not_manage(kind, entry.spec)
        # The reason must not describe a stored resource, which the caller may not see.
        is_own = stored and caller.may_manage(kind, self.kinds[kind].without_secrets(stored.spec))
        is_creation = stored is None and entry.spec is not None
        if not (reason or is_own or is_creation):
            reason = "it is not one of the robots and role bindings of the repositories that you maintain"
        if reason:
            raise Forbidden(f"access denied: {caller.name} may not change {kind} {name}: {reason}")

    def _add(self, plan: _Plan, key: _Key, spec: bytes | None, owner: str, changed: tuple[str, ...] = ()) -> None:
        kind, name = key
        stored = plan.current.get(key)
        before = self.to_document(stored) if stored else None
        if stored and (stored.spec, stored.owner) == (spec, owner):
            plan.changes.append(ResourceChange(kind=kind, name=name, action="unchanged", before=before, after=before))
            return

        after = None
        action: Literal["created", "updated", "deleted"] = "deleted"
        if spec is not None:
            after = ResourceDocument(kind=kind, name=name, spec=self.kinds[kind].without_secrets(spec), owner=owner)
            action = "updated" if stored else "created"
        plan.writes[key] = ResourceWrite(kind, name, spec, stored.version if stored else 0, owner)
        plan.changes.append(
            ResourceChange(kind=kind, name=name, action=action, before=before, after=after, changed_secrets=changed)
        )

    async def _seal(
        self, entry: _Wanted, stored: StoredResource | None, *, dry_run: bool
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

        for name in kind.secret_fields:
            purpose = kind.secret_purpose(entry.document.name, name)
            if name in old and name not in entry.document.spec:
                moved = [scope for scope in kind.secret_scope if old.get(scope) != spec.get(scope)]
                if moved:
                    raise InvalidRequest(entry.problem(f"{moved[0]} has changed, so supply it again", f"spec.{name}"))
                sealed[name] = old[name]
            elif name in old and name in spec and await self._is_same_secret(old[name], spec[name], purpose):
                sealed[name] = old[name]
            elif name in spec:
                sealed[name] = "" if dry_run else await self._keyring.encrypt(spec[name], purpose)

        if HIDDEN_FIELD in old:
            sealed[HIDDEN_FIELD] = old[HIDDEN_FIELD]
        changed_secrets = tuple(name for name in kind.secret_fields if sealed.get(name) != old.get(name))
        return msgspec.json.encode(sealed), changed_secrets

    async def _is_same_secret(self, encrypted: str, secret: str, purpose: str) -> bool:
        with suppress(SecretUnavailable):  # Supplying a secret again must work even if its key has been lost.
            return await self._keyring.decrypt(encrypted, purpose) == secret
        return False

    async def _review(self, plan: _Plan, wanted: dict[_Key, _Wanted], caller: Caller, *, dry_run: bool) -> list[Review]:
        kinds = (self.kinds[key.kind] for key in plan.writes)
        related_by_function = {kind.review: kind.related for kind in kinds if kind.review}
        is_delegated = not caller.allows(Action.MANAGE)

        reviews = []
        for function, related in related_by_function.items():
            before = plan.rows(related, changed=False)
            after = plan.rows(related, changed=True)
            review = Review(before, after, dry_run, self._this_member, self._cluster, is_delegated=is_delegated)
            try:
                await function(review)
            except ValueError as error:
                reviewed = [key for key in plan.writes if self.kinds[key.kind].review is function]
                entries = [wanted[key] for key in reviewed if key in wanted]
                raise InvalidRequest(_review_problem(str(error), entries)) from error
            reviews.append(review)
        return reviews

    async def _commit(self, plan: _Plan, *, pruning: bool) -> bool:
        """Propose the writes and record their version in the plan. Return False if the plan is out of date."""
        relied_on = {related for kind, _ in plan.writes for related in self.kinds[kind].related}
        # A document that needs no write must still be unchanged when the others are written.
        relied_on |= {change.kind for change in plan.changes if change.action == "unchanged"}
        if pruning:
            relied_on.update(plan.mod_indexes)
        command = WriteResources(tuple(plan.writes.values()), {kind: plan.mod_indexes[kind] for kind in relied_on})

        try:
            result = await self._proposer.propose(command)
        except InvalidCommand as error:
            raise TooLarge(
                f"cannot make {len(plan.writes)} changes at once ({error}); apply fewer resources"
            ) from error

        for position, change in enumerate(plan.changes):
            if change.after and change.action != "unchanged":
                after = msgspec.structs.replace(change.after, version=result.index)
                plan.changes[position] = msgspec.structs.replace(change, after=after)
        return result.status is ResultStatus.DONE

    def _with_related(self, kinds: set[str]) -> set[str]:
        return kinds | {related for kind in kinds for related in self.kinds[kind].related}


def _check_preconditions(entry: _Wanted, stored: StoredResource | None) -> None:
    document = entry.document
    if entry.spec is None and stored is None:
        raise NotFound(f"{document.kind} {document.name} not found")

    stored_version = stored.version if stored else 0
    if document.version not in (None, stored_version):
        state = f"has version {stored_version}" if stored else "does not exist"
        raise Conflict(entry.problem(f"expected version {document.version}, but the resource {state}", "version"))


def _review_problem(message: str, entries: list[_Wanted]) -> Problem:
    """Locate the error of a review at the document that it names, or else at the first one."""
    for entry in entries:
        if f"{entry.document.kind} {entry.document.name} " in message:
            return Problem(message, f"{entry.path}spec")
    return Problem(message, f"{entries[0].path}spec" if entries else "")


def _result(plan: _Plan, wanted: dict[_Key, _Wanted], reviews: list[Review], *, dry_run: bool) -> ApplyResult:
    warnings = list(_ownership_warnings(plan, wanted))
    notes = []
    for review in reviews:
        warnings += review.warnings
        notes += review.notes
    return ApplyResult(dry_run=dry_run, changes=tuple(plan.changes), warnings=tuple(warnings), notes=tuple(notes))


def _ownership_warnings(plan: _Plan, wanted: dict[_Key, _Wanted]) -> Iterator[str]:
    """Yield a warning for each resource that is updated by a request which does not name its owner."""
    for change in plan.changes:
        owner = change.before.owner if change.before else ""
        if change.action != "updated" or not owner:
            continue

        new_owner = wanted[_Key(change.kind, change.name)].document.owner
        if not new_owner:
            yield f"{change.kind} {change.name} belongs to the owner {owner}"
        elif new_owner != owner:
            yield f"{change.kind} {change.name} belonged to the owner {owner}, and passes to {new_owner}"


def _read_kinds(kinds: set[str], txn: ReadTxn) -> _Plan:
    current = {}
    for kind in kinds:
        for stored in list_resources(txn, kind):
            current[_Key(kind, stored.name)] = stored
    return _Plan(current, {kind: txn.kind_mod_index(kind) for kind in kinds})
