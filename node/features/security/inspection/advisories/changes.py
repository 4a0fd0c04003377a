"""The comparison of a feed with OSV's list of its records (https://google.github.io/osv.dev/data/, modified_id.csv)."""

from pathlib import Path

from node.features.security.inspection.advisories.osv import parse_time
from node.features.security.inspection.advisories.parts import ID, FeedRecord, read_parts
from node.features.security.inspection.model import ChangesRequest, FeedChanges
from node.features.security.inspection.sandbox import InspectionFailed

# Beyond these, one request for the whole export is cheaper than one for each record.
MAX_CHANGES = 20_000
MAX_CHANGED_SHARE = 0.05
MIN_CHANGE_LIMIT = 100  # For a small feed.


def list_changes(request: ChangesRequest, stream: object = None) -> FeedChanges:
    """Return the records in which a feed differs from the list.

    The whole list is compared, because a new record can have an old date, and a removed one is only absent.

    Raises:
        InspectionFailed: the list is malformed or older than the feed, or too many records differ.
    """
    listed = _read_list(Path(request.path))
    limit = min(MAX_CHANGES, max(MIN_CHANGE_LIMIT, MAX_CHANGED_SHARE * len(listed)))
    newest = max(listed.values())

    removed = []
    for record in read_parts(request.parts, "to update"):
        if not isinstance(record, FeedRecord) or record.modified > listed.get(record.id, newest):
            raise InspectionFailed("the list of records is older than the feed")
        if record.id not in listed:
            removed.append(record.id)
        elif record.modified == listed[record.id]:
            del listed[record.id]

    if len(listed) + len(removed) > limit:
        raise InspectionFailed("too many records have changed")
    return FeedChanges(tuple(sorted(listed)), tuple(removed))


def _read_list(path: Path) -> dict[str, float]:
    """Return the time of each id. There is at least one, and each is safe as a part of a URL or a path."""
    listed = {}
    try:
        with path.open(encoding="ascii") as file:
            for line in file:
                modified, name = line.strip().split(",")
                listed[name] = parse_time(modified)
    except ValueError:
        listed.clear()

    if not listed or not all(map(ID.match, listed)):
        raise InspectionFailed("the list of records is malformed")
    return listed
