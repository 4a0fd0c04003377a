"""Creates the next release of Meridian from a copy of this source tree, for the tests of upgrades.

The release supports one more cluster version, and one more number of each format. It adds a table, a column of
`events`, the command `AddNote`, the operation `POST /notes`, the resource kind `NotePolicy` and the setting
`access.banner`. Its upgrade is not idempotent, so the data shows how often it has run.
"""

from __future__ import annotations

from pathlib import Path

from packaging.version import Version

from consensus.version import MAX_CLUSTER_VERSION, RELEASE
from tests.support.upgrade.source_tree import copy_sources

NEXT_VERSION = MAX_CLUSTER_VERSION + 1
NEXT_RELEASE = f"{Version(RELEASE).major}.{Version(RELEASE).minor + 1}.0"
UPGRADED_PREFIX = "upgraded:"  # The upgrade puts this in front of the actor of every tag.
FILLER = b"written by the upgrade"

# While a node's state directory contains the first file, the upgrade creates the second one and waits before its
# last statement. By then, SQLite has written uncommitted pages that contain `FILLER` to its write-ahead log.
PAUSE_FILE, PAUSED_FILE = "pause-upgrade", "upgrade-paused"

_FORMATS = {
    "consensus/db/snapshot.py": "_VERSION",
    "consensus/transport/handshake.py": "PROTOCOL",
    "node/features/operations/backup/archive.py": "FORMAT",
    "node/runtime/identity.py": "DATA_FORMAT",
}
_BEFORE_FIELD = "    max_key_lifetime_seconds: Annotated["
_FIELD = f'    banner: Annotated[str, since({NEXT_VERSION})] = ""\n'

_UPGRADE = f"""
UPGRADES[{NEXT_VERSION}] = (
    "CREATE TABLE test_notes (id INTEGER PRIMARY KEY, text TEXT NOT NULL) STRICT",
    "ALTER TABLE events ADD COLUMN note TEXT NOT NULL DEFAULT 'none'",
    "UPDATE tags SET actor = '{UPGRADED_PREFIX}' || actor",
    "INSERT INTO test_notes (text) WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n WHERE i < 9000)"
    " SELECT '{FILLER.decode()}' FROM n",
    "SELECT pause_if_requested(file) FROM pragma_database_list WHERE name = 'main'",
    "DELETE FROM test_notes",
)
_upgrade_schema = upgrade_schema


def _pause_if_requested(database):
    import pathlib, time

    while pathlib.Path(database).with_name("{PAUSE_FILE}").exists():
        pathlib.Path(database).with_name("{PAUSED_FILE}").touch()
        time.sleep(0.02)


def upgrade_schema(connection, current, target):
    connection.create_scalar_function("pause_if_requested", _pause_if_requested, 1)
    connection.execute("PRAGMA cache_size = 10")  # The changes exceed the cache, as they would in a large state.
    _upgrade_schema(connection, current, target)
"""

_COMMAND = f"""
class AddNote(Command, frozen=True):
    since = {NEXT_VERSION}
    cost = COSTLY
    limits = Limit.DISK_SPACE

    text: Label
"""

_HANDLER = """
from consensus.state.commands.cluster import AddNote


def add_note(ctx, command):
    ctx.write("INSERT INTO test_notes VALUES (?, ?)", ctx.index, command.text)
    return ctx.done(ctx.index, created=True)


HANDLERS[AddNote] = add_note
"""

_FEATURE = f'''
from consensus.model.spec import ResourceSpec
from consensus.state.commands.cluster import AddNote
from node.access import Action
from node.features.declaration import Feature, ServerParts
from node.management.operation import operation
from node.management.services import Services
from node.metadata.outcomes import propose_or_raise
from node.resources.kinds import ResourceKind
from node.schemas.api import ApiRequest


class NotePolicy(ResourceSpec, frozen=True):
    """The limits on notes."""

    max_notes: int = 10


class Note(ApiRequest, frozen=True):
    """A note."""

    text: str


@operation("POST", "/notes", Action.MANAGE)
async def add_note(services: Services, request: Note) -> Note:
    """Add a note."""
    await propose_or_raise(services.proposer, AddNote(request.text))
    return request


PARTS = ServerParts(kinds=(ResourceKind("NotePolicy", NotePolicy, since={NEXT_VERSION}),), operations=(add_note,))
FEATURE = Feature(server_parts=lambda: PARTS)
'''


def create_next_build(root: Path) -> Path:
    """Create the source tree of the next release in `root`, and return `root`."""
    copy_sources(root)
    version = root / "consensus/version.py"
    _replace(version, f'RELEASE = "{RELEASE}"', f'RELEASE = "{NEXT_RELEASE}"')
    _replace(version, f"MAX_CLUSTER_VERSION = {MAX_CLUSTER_VERSION}", f"MAX_CLUSTER_VERSION = {NEXT_VERSION}")
    _append(root / "consensus/db/upgrades.py", _UPGRADE)
    _append(root / "consensus/state/commands/cluster.py", _COMMAND)
    _append(root / "consensus/state/machine.py", _HANDLER)
    _replace(root / "node/cluster/settings.py", _BEFORE_FIELD, _FIELD + _BEFORE_FIELD)
    for file, constant in _FORMATS.items():
        _replace(root / file, f"\n{constant} = ", f"\n{constant} = 1 + ")
    (root / "node/features/content/notes").mkdir()
    (root / "node/features/content/notes/feature.py").write_text(_FEATURE)
    _replace(root / "node/features/enabled.py", "PACKAGES = (", 'PACKAGES = ("content.notes",')
    return root


def _replace(file: Path, old: str, new: str) -> None:
    text = file.read_text()
    assert text.count(old) == 1, f"{file} must contain {old!r} exactly once"
    file.write_text(text.replace(old, new))


def _append(file: Path, code: str) -> None:
    file.write_text(f"{file.read_text()}\n{code}")
