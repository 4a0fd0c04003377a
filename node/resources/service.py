"""Changes to resources: validate the documents, compare them with the state, and propose the differences atomically."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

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

_Key = tuple[str, str]  # A kind and a name.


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
        specs |= {key: write.spec for key, write in self.writes.items()} if changed else {}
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
        if request.prune and not request.owner and request.resources and all(each.owner for each in request.resources):
            message = "every document names an owner, but pruning would delete the resources that have none"
            raise InvalidRequest(Problem(f"{message}; give the owner whose resources to prune", "owner"))
        cluster_version = await self._read(lambda txn: txn.cluster_version)
        wanted: dict[_Key, _Wanted] = {}
        problems: list[Problem] = []
        for position, given in enumerate(request.resources):
            document = msgspec.structs.replace(given, owner=given.owner or request.owner)
            key = (document.kind, document.name)
            entry = partial(_Wanted, document, path=path.format(position))
            try:
                if key in wanted:
                    problems.append(entry(None).problem("the request contains this resource twice", "name"))
                wanted[key] = entry(validate(document, self.kinds, cluster_version))
            except InvalidRequest as error:
                problems += [entry(None).problem(*problem) for problem in error.problems]
            if len(problems) >= MAX_PROBLEMS:
                break
        if problems:
            raise InvalidRequest(*problems)
        return await self._change(wanted, request.owner if request.prune else None, caller, dry_run=request.dry_run)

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
        return await self._change({(document.kind, name): _Wanted(document, None, "")}, None, caller, dry_run=dry_run)

    async def _change(
        self, wanted: dict[_Key, _Wanted], prune_owner: str | None, caller: Caller, *, dry_run: bool
    ) -> ApplyResult:
        deadline = clock.monotonic() + RETRY_SECONDS
        while True:
            plan = await self._plan(wanted, prune_owner, caller, dry_run=dry_run)
            reviews = await self._review(plan, wanted, caller, dry_run=dry_run)
            if dry_run or not plan.writes or await self._commit(plan, pruning=prune_owner is not None):
                return ApplyResult(
                    dry_run=dry_run,
                    changes=tuple(plan.changes),
                    warnings=(
                        *_ownership_warnings(plan, wanted),
                        *(warning for review in reviews for warning in review.warnings),
                    ),
                    notes=tuple(note for review in reviews for note in review.notes),
                )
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
            expected = entry.document.version
            self._authorize(caller, entry, stored)
            if entry.spec is None and stored is None:
                raise NotFound(f"{key[0]} {key[1]} not found")
            if expected not in (None, stored.version if stored else 0):
                state = f"has version {stored.version}" if stored else "does not exist"
                raise Conflict(entry.problem(f"expected version {expected}, but the resource {state}", "version"))
            spec, changed_secrets = await self._seal(entry, stored, dry_run=dry_run)
            self._add(plan, key, spec, entry.document.owner or (stored.owner if stored else ""), changed_secrets)
        for key, stored in sorted(plan.current.items()):
            if stored.owner == prune_owner and key not in wanted:
                self._add(plan, key, None, stored.owner)
        counts = Counter(kind for kind, _, _ in plan.rows(kinds, changed=True))
        for key, entry in reversed(wanted.items()):
            if key not in plan.current and counts[key[0]] > (limit := self.kinds[key[0]].max_count):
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
        if not (reason or is_own) and (stored or entry.spec is None):
            reason = "it is not one of the robots and role bindings of the repositories that you maintain"
        if reason:
            raise Forbidden(f"access denied: {caller.name} may not change {kind} {name}: {reason}")

    def _add(self, plan: _Plan, key: _Key, spec: bytes | None, owner: str, changed: tuple[str, ...] = ()) -> None:
        (kind, name) = key
        stored = plan.current.get(key)
        before = self.to_document(stored) if stored else None
        if stored and (stored.spec, stored.owner) == (spec, owner):
            plan.changes.append(ResourceChange(kind=kind, name=name, action="unchanged", before=before, after=before))
            return
        after = None
        if spec is not None:
            after = ResourceDocument(kind=kind, name=name, spec=self.kinds[kind].without_secrets(spec), owner=owner)
        plan.writes[key] = ResourceWrite(kind, name, spec, stored.version if stored else 0, owner)
        change = partial(ResourceChange, kind=kind, name=name, before=before, after=after, changed_secrets=changed)
        plan.changes.append(change(action="deleted" if after is None else "updated" if before else "created"))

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
                if moved := [each for each in kind.secret_scope if old.get(each) != spec.get(each)]:
                    raise InvalidRequest(entry.problem(f"{moved[0]} has changed, so supply it again", f"spec.{name}"))
                sealed[name] = old[name]
            elif name in old and name in spec and await self._is_same_secret(old[name], spec[name], purpose):
                sealed[name] = old[name]
            elif name in spec:
                sealed[name] = "" if dry_run else await self._keyring.encrypt(spec[name], purpose)
        if HIDDEN_FIELD in old:
            sealed[HIDDEN_FIELD] = old[HIDDEN_FIELD]
        return msgspec.json.encode(sealed), tuple(
            name for name in kind.secret_fields if sealed.get(name) != old.get(name)
        )

    async def _is_same_secret(self, encrypted: str, secret: str, purpose: str) -> bool:
        with suppress(SecretUnavailable):  # Supplying a secret again must work even if its key has been lost.
            return await self._keyring.decrypt(encrypted, purpose) == secret
        return False

    async def _review(self, plan: _Plan, wanted: dict[_Key, _Wanted], caller: Caller, *, dry_run: bool) -> list[Review]:
        reviews = []
        kinds = (self.kinds[name] for name, _ in plan.writes)
        for function, related in {kind.review: kind.related for kind in kinds if kind.review}.items():
            before = plan.rows(related, changed=False)
            after = plan.rows(related, changed=True)
            is_delegated = not caller.allows(Action.MANAGE)
            reviews.append(Review(before, after, dry_run, self._this_member, self._cluster, is_delegated=is_delegated))
            try:
                await function(reviews[-1])
            except ValueError as error:
                changed = [
                    wanted[key] for key in plan.writes if key in wanted and self.kinds[key[0]].review is function
                ]
                named = [entry for entry in changed if f"{entry.document.kind} {entry.document.name} " in str(error)]
                path = f"{(named or changed)[0].path}spec" if changed else ""
                raise InvalidRequest(Problem(str(error), path)) from error
        return reviews

    async def _commit(self, plan: _Plan, *, pruning: bool) -> bool:
        """Propose the writes and record their version in the plan. Return False if the plan is out of date."""
        relied_on = {each for kind, _ in plan.writes for each in self.kinds[kind].related}
        # A document that needs no write must still be unchanged when the others are written.
        relied_on |= {change.kind for change in plan.changes if change.action == "unchanged"}
        relied_on |= {*plan.mod_indexes} if pruning else set()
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
        return kinds | {each for kind in kinds for each in self.kinds[kind].related}


def _ownership_warnings(plan: _Plan, wanted: dict[_Key, _Wanted]) -> Iterator[str]:
    """Yield a warning for each resource that is updated by a request which does not name its owner."""
    for change in plan.changes:
        if change.action == "updated" and change.before and (owner := change.before.owner):
            new_owner = wanted[change.kind, change.name].document.owner
            if new_owner != owner:
                state = f"belonged to the owner {owner}, and passes to {new_owner}"
                yield f"{change.kind} {change.name} {state if new_owner else f'belongs to the owner {owner}'}"


def _read_kinds(kinds: set[str], txn: ReadTxn) -> _Plan:
    current = {(each.kind, each.name): each for kind in kinds for each in list_resources(txn, kind)}
    return _Plan(current, {kind: txn.kind_mod_index(kind) for kind in kinds})
