"""The tags that a block stops, and the earlier images to which they can go back."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cache, partial
from itertools import islice

from consensus.model.names import Digest, RepositoryName
from consensus.state.apply.history import plan_restore
from consensus.state.read import events
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.errors import RuleViolated
from node.features.content.catalog.api import require_repository
from node.features.content.catalog.queries import tags_of
from node.features.content.history.changes import BLOCK_DETAIL, tag_changes
from node.features.content.history.rollback import REASON as ROLLBACK_DETAIL
from node.features.security.admission import queries
from node.features.security.admission.blocks.lookup import stopped_manifests
from node.features.security.admission.kinds import AdmissionPolicy, ImageBlock, admission_policies
from node.features.security.admission.verdict import Criteria, decide
from node.features.security.scanning.settings import ScanSettings
from node.management.services import Services
from node.registry.checks import ROLLBACK_ACTIONS
from node.schemas.base import Schema

MAX_TAGS = 1000  # In one request.
MAX_EARLIER_IMAGES = 50  # Of one tag.

_SHARES_PLATFORM = (
    "its earlier image shares a platform with the blocked one, and so is blocked too; if that platform is good, block "
    "only the digests of the others"
)


class BlockedTag(Schema, frozen=True):
    """A tag whose image the block stops.

    Attributes:
        current: The digest that it points to before the block.
        target: Its last admitted image, to which a rollback moves it, or null if it cannot be rolled back.
        problem: The reason why it cannot be rolled back, or "".
    """

    repository: str
    tag: str
    current: str
    target: str | None
    problem: str


def moved_by_block(txn: ReadTxn, repository: str, tag: str) -> Digest | None:
    """Return the former image of a tag if the last change to the tag was the rollback of a block."""
    for change in events.tag_history(txn, repository, tag, None, 1):
        if change.detail == BLOCK_DETAIL:
            return Digest.parse(change.previous)
    return None


def rolled_back_tags(txn: ReadTxn, repository: RepositoryName, digest: Digest) -> Iterator[tuple[str, Digest]]:
    """Yield each tag that a block of a digest has moved and nobody has changed since, with its former image."""
    stopped = set(stopped_manifests(txn, repository, digest))
    for tag in queries.tags_with_detail(txn, repository.value, BLOCK_DETAIL, MAX_TAGS):
        former = moved_by_block(txn, repository.value, tag)
        if former and former in stopped:
            yield tag, former


class RollbackPlanner:
    """Finds the last admitted image of the tags in one repository. `changed` has the policies with the new block."""

    def __init__(
        self, services: Services, txn: ReadTxn, repository: RepositoryName, changed: Mapping[str, AdmissionPolicy]
    ) -> None:
        self._services = services
        self._txn = txn
        self._repository = repository
        self._id = require_repository(txn, repository.value)
        policies = {**admission_policies(txn).of(repository.value), **changed}
        self._criteria = Criteria(policies, ScanSettings(txn), clock.cluster_ms())
        self._is_usable = cache(self._is_whole_and_admitted)

    def blocked_tags(self, block: ImageBlock) -> Iterator[BlockedTag]:
        """Yield the tags that a block stops. There may be more if it yields over MAX_TAGS."""
        obstacle = self._repository_obstacle()
        stopped: dict[Digest, None] = {}
        for digest in map(Digest.parse, block.digests):
            if digest not in stopped:
                stopped |= dict.fromkeys(stopped_manifests(self._txn, self._repository, digest))

        for manifest in stopped:
            for tag in tags_of(self._txn, self._id, manifest.packed, MAX_TAGS + 1):
                earlier = [] if obstacle else self._earlier_images(tag)
                target = next(filter(self._is_usable, earlier), None)
                if target is None and any(image != manifest and image in stopped for image in earlier):
                    problem = _SHARES_PLATFORM
                else:
                    problem = obstacle or self._tag_obstacle(tag, target)
                target_text = None if problem else str(target)
                yield BlockedTag(self._repository.value, tag, str(manifest), target_text, problem)

    def _repository_obstacle(self) -> str:
        if not all(self._services.caller.allows(action, self._repository.value) for action in ROLLBACK_ACTIONS):
            return "a rollback needs the permissions pull, push and delete"
        if self._services.registry.upstreams.is_cached(self._repository, self._txn):
            return "the tag follows another registry"
        return ""

    def _tag_obstacle(self, tag: str, target: Digest | None) -> str:
        if target is None:
            return "its history has no earlier image that exists and is admitted"
        if violation := self._txn.check_tag(self._repository.value, tag, "move", target):
            return str(RuleViolated(violation, self._txn.rules())).partition(". ")[0]  # The advice is for pushes.
        return ""

    def _earlier_images(self, tag: str) -> list[Digest]:
        """Return the former images of a tag, newest first, without those that a rollback has undone."""
        changes = list(islice(tag_changes(self._txn, self._repository.value, tag, per_actor=True), MAX_EARLIER_IMAGES))
        earlier = []
        while changes:
            change = changes.pop(0)
            former = [older.previous for older in changes]
            if change.detail == ROLLBACK_DETAIL and change.digest in former:
                del changes[: former.index(change.digest) + 1]
            elif change.previous:
                earlier.append(Digest.parse(change.previous))
        return earlier

    def _is_whole_and_admitted(self, digest: Digest) -> bool:
        sparse = self._services.config.registry.sparse_indexes
        plan = self._txn.inspect(
            partial(plan_restore, repository=self._id, digest=digest, visited=set(), sparse=sparse)
        )
        if plan.missing or plan.restores:
            return False
        return not decide(self._criteria, self._repository, digest, self._txn).enforced
