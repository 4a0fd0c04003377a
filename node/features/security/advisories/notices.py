"""The events that report findings: those of a new scan, and those that an update of the advisories has added."""

from collections import Counter
from collections.abc import Iterable, Mapping
from functools import partial

import msgspec

from consensus.model.names import Digest, RepositoryName
from consensus.state.scans.commands import Notice, RecordNotices
from consensus.state.scans.queries import has_results
from consensus.state.view import ReadTxn
from node.features.security.inspection.model import SEVERITIES, Advisory, PackageMatches
from node.management.controllers import Controller, ControllerContext
from node.metadata.watch import ANY_WRITE, writes_while

MAX_IMAGES, MAX_IDS = 10_000, 3  # Per update, and per event.

_MATCHES = (
    "SELECT matches FROM contents CROSS JOIN image_packages ON content = contents.id"
    " CROSS JOIN packages ON packages.id = package WHERE digest = ?"
)
# The packages of an attached SBOM count for its subject.
_AFFECTED = """
SELECT name, coalesce(subject, digest), group_concat(numbers) FROM (
  SELECT content, group_concat(key) AS numbers FROM json_each(?) CROSS JOIN packages ON url = value
  CROSS JOIN image_packages ON package = packages.id GROUP BY content
) CROSS JOIN manifests USING (content) CROSS JOIN contents ON contents.id = content
CROSS JOIN repositories ON repositories.id = repository GROUP BY 1, 2 LIMIT ?"""


def worst_first(advisories: Iterable[Advisory]) -> list[Advisory]:
    """Sort advisories by severity, and then by evidence of exploitation."""
    return sorted(advisories, key=lambda a: (-SEVERITIES.index(a.severity), -a.known_exploited, -(a.epss or 0), a.id))


def found_notices(added: Mapping[str, list[Advisory]], txn: ReadTxn) -> list[Notice]:
    """Return an event for each image that has one of the packages, each of which is given with its new advisories."""
    notices = []
    lists = [*added.values()]
    for name, digest, numbers in txn.query(_AFFECTED, msgspec.json.encode([*added]).decode(), MAX_IMAGES):
        worst = worst_first({each.id: each for n in numbers.split(",") for each in lists[int(n)]}.values())
        ids = ", ".join(f"{each.id} ({each.severity})" for each in worst[:MAX_IDS])
        detail = ids + " and more" * (len(worst) > MAX_IDS)
        notices.append(Notice("vulnerability.found", detail, RepositoryName(name), Digest.from_bytes(digest)))
    return notices


def _summary(digest: Digest, txn: ReadTxn) -> str | None:
    """Describe the findings of a manifest. Return None until its packages are matched, and "" if it was deleted."""
    if (None,) in (rows := txn.query(_MATCHES, digest.packed)):
        return None
    matches = [msgspec.msgpack.decode(each, type=PackageMatches) for (each,) in rows]
    counts = Counter(advisory.severity for each in matches for advisory in each.advisories)
    text = f"{len(rows)} packages; {counts.pop('critical', 0)} critical, {counts.pop('high', 0)} high, "
    text += f"{counts.total()} other findings; {sum(bool(each.not_covered) for each in matches)} packages not covered"
    return text if txn.query("SELECT 1 FROM contents WHERE digest = ?", digest.packed) else ""


async def report_scans(context: ControllerContext) -> None:
    """Follow each event `scan.cataloged` with `scan.completed`, once the image's packages have been matched."""
    # Reading events saves a cursor through the log, which a cluster without scans does not need.
    await context.until(has_results, writes_while(has_results))
    async for batch in context.events("scan.cataloged"):
        for event in batch.events:
            digest = Digest.parse(event.digest)
            changes = context.watch(ANY_WRITE)
            while (detail := await context.read(partial(_summary, digest))) is None:
                await changes.wait()
            if detail:
                notice = Notice("scan.completed", detail, RepositoryName(event.repository), digest, event.resource)
                await context.propose(RecordNotices((notice,)))


CONTROLLER = Controller("scan-summaries", report_scans)
