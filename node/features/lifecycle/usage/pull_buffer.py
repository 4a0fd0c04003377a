"""The pulls that a gateway has in memory, and the rows and counts that they become in the member's file."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import NamedTuple

import msgspec

from consensus.model.drills import is_for_drills
from consensus.model.names import Digest, RepositoryName
from consensus.model.projects import project_of
from consensus.state.commands.usage import DAY_MS, UsageCount, UsageKind
from consensus.state.read.rows import ResourceRows
from consensus.state.read.view import ReadTxn
from consensus.system import clock, sqlite
from node.features.identity.pulls import queries as history
from node.features.identity.pulls.requests import ConsumerKey, Requests
from node.features.lifecycle.retention.kinds import ignored_principals, retention_policies
from node.features.lifecycle.retention.queries import PendingPull, write_pulls
from node.features.lifecycle.usage import queries
from node.features.security.scanning.kinds import EXTERNAL_SCANNER
from node.registry.images.queries import parent_indexes
from node.registry.pulls import Pull

MAX_BUFFERED_CLIENTS = 500  # Of one principal in one project. Further ones count as one client without an address.
MAX_INDEXES = 50

_PRINTABLE = bytes(byte if 32 <= byte < 127 else ord("?") for byte in range(256))

_Image = tuple[str, str]  # A repository and a digest.
_Key = tuple[str, str, str, str, bytes]  # The fields of a `ConsumerKey`, in a tuple that is faster to create.


class ImageFacts(NamedTuple):
    """The facts in the state that decide how the pulls of a manifest count.

    Attributes:
        ignored_by_retention: The principals whose pulls do not keep the manifest.
        scanners: The principals as which external scanners pull.
    """

    indexes: Collection[str] = ()
    is_referrer: bool = False
    ignored_by_retention: Collection[str] = ()
    scanners: Collection[str] = ()


class PullBuffer:
    """The requests for manifests that are not in the file yet, in the order of each client's first request."""

    def __init__(self) -> None:
        self._requests: dict[_Key, Requests] = {}
        self._clients = Counter[tuple[str, str]]()  # By project and principal.
        self._incomplete: set[_Image] = set()

    def __bool__(self) -> bool:
        return bool(self._requests)

    def add(self, pull: Pull) -> None:
        """Count a request. One that is not a use only advances the manifest's last pull."""
        key = (pull.repository, pull.digest, pull.principal, pull.address, pull.client)
        requests = self._requests.get(key) or self._add_client(key)
        requests.last_ms = clock.cluster_ms()
        if pull.is_use:
            requests.add(is_head=pull.is_head, has_tag=pull.tag != "")

    def merge(self, later: PullBuffer) -> None:
        """Add the requests of a later buffer."""
        self._incomplete |= later._incomplete
        for key, requests in later._requests.items():
            earlier = self._requests.get(key) or self._add_client(key)
            earlier.merge(requests)

    def _add_client(self, key: _Key) -> Requests:
        repository, digest, principal, _, _ = key
        group = (project_of(repository), principal)
        self._clients[group] += 1
        if self._clients[group] > MAX_BUFFERED_CLIENTS:
            self._incomplete.add((repository, digest))
            key = (repository, digest, principal, "", b"")
        return self._requests.setdefault(key, Requests())

    def read_facts(self, txn: ReadTxn) -> dict[_Image, ImageFacts]:
        """Look up the pulled manifests in the state."""
        policies = retention_policies(txn)
        scanners = txn.compiled((EXTERNAL_SCANNER.name,), _scanner_principals)
        facts = {}
        for repository, digest_text in {key[:2] for key in self._requests}:
            digest = Digest.parse(digest_text)
            indexes = parent_indexes(txn, txn.repository_id(RepositoryName(repository)), digest, MAX_INDEXES)
            facts[repository, digest_text] = ImageFacts(
                indexes=[str(index) for index in indexes],
                is_referrer=queries.is_referrer(txn, repository, digest),
                ignored_by_retention=ignored_principals(policies.of(repository)),
                scanners=scanners,
            )
        return facts

    def write(self, connection: sqlite.Connection, facts: dict[_Image, ImageFacts]) -> list[UsageCount]:
        """Write the last pulls, the consumers and the pulled images, and return the usage counts to add.

        Every pull of a manifest without `facts` counts.
        """
        last_pulls = []
        uses: dict[_Image, history.ImageUse] = {}
        for (repository, digest, principal, address, client), requests in self._requests.items():
            image = facts.get((repository, digest), ImageFacts())
            if principal not in image.ignored_by_retention:
                last_pulls.append(PendingPull(repository, digest, requests.last_ms))
            if requests.has_pulls and principal not in image.scanners and not is_for_drills(repository):
                key = ConsumerKey(repository, digest, principal, address, client.translate(_PRINTABLE).decode())
                totals = history.add_requests(connection, key, requests, image.indexes)
                use = uses.setdefault((repository, digest), history.ImageUse(repository, digest))
                use.pulls += totals.pulls
                use.direct_pulls += 0 if image.is_referrer else totals.direct_pulls
                use.last_ms = max(use.last_ms, requests.last_ms)

        write_pulls(connection, last_pulls)
        for pulled, use in uses.items():
            history.add_use(connection, use, has_omitted_consumers=pulled in self._incomplete)
        for project in {project_of(repository) for repository, _ in uses}:
            history.limit_consumers(connection, project)
        return [count for use in uses.values() for count in _usage_counts(use) if count.amount]


def _usage_counts(use: history.ImageUse) -> list[UsageCount]:
    day = use.last_ms // DAY_MS
    project = project_of(use.repository)
    return [
        UsageCount(day, UsageKind.IMAGE_PULLS, project, use.repository, use.digest, use.pulls),
        UsageCount(day, UsageKind.REPOSITORY_PULLS, project, use.repository, "", use.direct_pulls),
        UsageCount(day, UsageKind.PROJECT_PULLS, project, "", "", use.direct_pulls),
    ]


def _scanner_principals(rows: ResourceRows) -> set[str]:
    usernames = [msgspec.json.decode(spec).get("registry_username", "") for _, _, spec in rows]
    return {username.replace("+", ":", 1) for username in usernames}
