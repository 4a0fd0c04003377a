"""The runner for scenario scripts: text files that list commands, each followed by its expected output.

A block consists of one or more command lines, a `----` line, the expected output and an empty line. `#` starts a
comment. To rewrite the scripts with their current output, for review as a diff, run:

    .venv/bin/python tests/support/consensus/scenario.py --write

The commands are:

    register NAME                                  open a session; later commands use the newest session
    record REPOSITORY BLOB=SIZE ... [store=a]
    mount REPOSITORY BLOB [from=REPOSITORY] [residency=VERSION]
    stage REPOSITORY MANIFEST PART/PARTS           stage one slice of the manifest's bytes
    put REPOSITORY MANIFEST [tags=A,B] [blobs=A,B] [children=M,N] [subject=M] [type=T] [artifact=T] [expect=M|absent]
        [sparse] [staged] [content=CONTENT] [size=N] [annotation=TEXT]
    delete-tag REPOSITORY TAG [expect=MANIFEST]
    delete-manifest REPOSITORY MANIFEST
    delete-blob REPOSITORY BLOB
    add-lease-holder MEMBER                        add a member to the lease roster
    remove-lease-holder MEMBER
    mark REPOSITORY BLOB,BLOB [scanned=INDEX]      mark blobs that were linked at or before that index
    sweep REPOSITORY BLOB,BLOB [before=SECONDS]    unlink blobs that were marked at or before that time
    drop-locations STORE BLOB,BLOB [denied]
    expire [before=SECONDS]                        remove the manifests that were deleted at or before that time
    policy VERSION [REGION,REGION]                 put a rule that replicates everything to the regions, or delete it
                                                   if there are none; VERSION is the rule's expected version
    residency [REGION,REGION]                      put a rule that denies the regions to `hr/*`, or delete it
    compact INDEX                                  compact the tombstones up to that index
    retry                                          repeat the last proposal with the same proposer and sequence
    raw HEX                                        apply a raw entry, which need not be a valid command
    minutes N                                      apply N commands that have no effect, proposed a minute apart
    reopen                                         close the state and open it again
    dump                                           print every row that a reader or proposer can see

Every proposal accepts `as=PROPOSER`, `sequence=N`, `acknowledged=N` and `at=SECONDS` (the proposer's clock). Blobs and
manifests are named by a word. The digest is computed from the word's UTF-8 bytes, which are also a manifest's content.
"""

import argparse
import hashlib
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
from msgspec.structs import replace

from consensus.db import files
from consensus.errors import VersionUnsupported
from consensus.log.port import Entry
from consensus.model.manifest import ManifestFacts
from consensus.model.names import Digest, RepositoryName, StoreId, Tag
from consensus.state.commands.base import Command, CommandResult, Envelope
from consensus.state.commands.blobs import (
    BlobDescriptor,
    DeleteBlob,
    DropBlobLocations,
    MarkBlobs,
    MountBlob,
    RecordBlobs,
    SweepBlobs,
)
from consensus.state.commands.cluster import AddLeaseHolder, RegisterProposer, RemoveLeaseHolder
from consensus.state.commands.codec import encode
from consensus.state.commands.manifests import (
    ABSENT,
    DeleteManifest,
    DeleteTag,
    ExpireManifests,
    PutManifest,
    StageContent,
    TagPrecondition,
)
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.machine import StateMachine
from consensus.system import sqlite
from tests.support.consensus import invariants
from tests.support.consensus.state_node import create_state
from tests.support.content import typed_digest

DIRECTORY = Path(__file__).parents[2] / "consensus/state/scenarios"
CLUSTER = "scenario"
TYPES = {
    "image": "application/vnd.oci.image.manifest.v1+json",
    "index": "application/vnd.oci.image.index.v1+json",
    "docker": "application/vnd.docker.distribution.manifest.v2+json",
    "opaque": "application/octet-stream",
}
_WORDS = {media_type: word for word, media_type in TYPES.items()}


class Scenario:
    """The state machine of one script, and the names that the script has used."""

    def __init__(self, directory: Path) -> None:
        create_state(directory, CLUSTER)
        self._directory = directory
        self._state = StateMachine.open(directory, CLUSTER)
        self._index = self._state.applied
        self._proposer = 0
        self._sequences: dict[int, int] = {}
        self._last = b""
        self._words: dict[str, str] = {}
        self._seconds = 1000

    def run(self, line: str) -> Iterator[str]:
        """Run one line and yield its output.

        Raises:
            AssertionError: an invariant of the state is violated afterwards.
        """
        words, options = _split(line)
        verb = words.pop(0)
        if verb == "dump":
            yield from self._dump()
        elif verb == "reopen":
            self._state.close()
            self._state = StateMachine.open(self._directory, CLUSTER)
            yield f"applied {self._state.applied}"
        elif verb == "compact":
            while self._state.compact_tombstones(int(words[0])):
                pass
            yield "compacted"
        elif verb in ("retry", "raw"):
            yield self._apply(self._last if verb == "retry" else bytes.fromhex("".join(words)))
        elif verb == "minutes":
            yield self._pass_minutes(int(words[0]), options)
        elif verb == "register":
            self._last = encode(Envelope(0, 0, 0, self._time(options), RegisterProposer(words[0])))
            yield self._apply(self._last)
            self._proposer = self._index
        else:
            command = _COMMANDS[verb](self, words, options)
            self._last = encode(self._envelope(command, options))
            yield self._apply(self._last)
        with self._read() as connection:
            invariants.check(connection)

    def close(self) -> None:
        """Close the state. Calling this again has no effect."""
        self._state.close()

    def _pass_minutes(self, count: int, options: dict[str, str]) -> str:
        no_op = DeleteTag(RepositoryName("nowhere"), Tag("never"), None)
        for _ in range(count):
            self._seconds += 60
            envelope = self._envelope(no_op, options)
            acknowledged = replace(envelope, acknowledged=envelope.sequence - 1)
            self._apply(encode(acknowledged))
        return f"{self._index}: {count} minutes have passed"

    def _time(self, options: dict[str, str]) -> int:
        self._seconds = int(options.get("at", self._seconds))
        return self._seconds * 1000

    def _envelope(self, command: Command, options: dict[str, str]) -> Envelope[Command]:
        proposer = int(options.get("as", self._proposer))
        sequence = int(options.get("sequence", self._sequences.get(proposer, 0) + 1))
        self._sequences[proposer] = max(sequence, self._sequences.get(proposer, 0))
        return Envelope(proposer, sequence, int(options.get("acknowledged", 0)), self._time(options), command)

    def _apply(self, payload: bytes) -> str:
        try:
            (result,) = self._state.apply([Entry(self._index + 1, payload)])
        except VersionUnsupported:
            return f"{self._index + 1}: unsupported, applied {self._state.applied}"
        self._index += 1
        return self._format_result(result)

    def _format_result(self, result: CommandResult) -> str:
        reason = f" {result.reason}" if result.reason else ""
        digests = "".join(f" {self._word(str(digest))}" for digest in result.digests)
        tags = f" tags={','.join(map(str, result.tags))}" if result.tags else ""
        created = " created" if result.created else ""
        indexes = f"index={result.index} mod_index={result.mod_index}"
        return f"{self._index}: {result.status}{reason}{digests}{tags}{created} {indexes}"

    def _word(self, digest: str) -> str:
        return self._words.get(digest, digest[:15])

    def _digest(self, word: str) -> Digest:
        digest = typed_digest(word.encode())
        self._words[str(digest)] = word
        return digest

    def _digests(self, text: str) -> tuple[Digest, ...]:
        return tuple(self._digest(word) for word in text.split(",") if word)

    def _read(self) -> _Reader:
        path = files.current(self._directory)
        assert path is not None
        return _Reader(path)

    def _dump(self) -> Iterator[str]:
        with self._read() as connection:

            def word(packed: bytes | None) -> str:
                return self._word(str(Digest.from_bytes(packed))) if packed else "-"

            connection.create_scalar_function("word", word, 1, deterministic=True)
            connection.create_scalar_function("short", lambda text: _WORDS.get(text, text), 1, deterministic=True)
            for query in _DUMP:
                for (line,) in connection.execute(query):
                    yield line

    def record(self, words: list[str], options: dict[str, str]) -> Command:
        store = _store(options.pop("store", "a"))
        known = ("as", "sequence", "acknowledged", "at")
        blobs = [BlobDescriptor(self._digest(word), int(size)) for word, size in options.items() if word not in known]
        return RecordBlobs(RepositoryName.parse(words[0]), store, tuple(blobs))

    def mount(self, words: list[str], options: dict[str, str]) -> Command:
        source = RepositoryName.parse(options["from"]) if "from" in options else None
        fields = RepositoryName.parse(words[0]), self._digest(words[1]), source
        if "residency" in options:
            return MountBlob(*fields, int(options["residency"]))
        return MountBlob(*fields)

    def stage(self, words: list[str], _options: dict[str, str]) -> Command:
        part, parts = (int(number) for number in words[2].split("/"))
        content = words[1].encode()
        start, end = (len(content) * number // parts for number in (part, part + 1))
        return StageContent(RepositoryName.parse(words[0]), self._digest(words[1]), part, parts, content[start:end])

    def put(self, words: list[str], options: dict[str, str]) -> Command:
        repository, name, *flags = words
        content = options.get("content", name).encode()
        annotations = (("note", options["annotation"]),) if "annotation" in options else ()
        facts = ManifestFacts(
            media_type=TYPES[options.get("type", "index" if "children" in options else "image")],
            artifact_type=options.get("artifact"),
            subject=self._digest(options["subject"]) if "subject" in options else None,
            blobs=self._digests(options.get("blobs", "")),
            manifests=self._digests(options.get("children", "")),
            annotations=annotations,
        )
        return PutManifest(
            repository=RepositoryName.parse(repository),
            digest=self._digest(name),
            size_bytes=int(options.get("size", len(content))),
            content=None if "staged" in flags else content,
            facts=facts,
            tags=tuple(Tag.parse(tag) for tag in options.get("tags", "").split(",") if tag),
            sparse="sparse" in flags,
        ).expecting(self._expected(options.get("expect")))

    def _expected(self, word: str | None) -> TagPrecondition:
        return ABSENT if word == "absent" else self._digest(word) if word else None

    def delete_tag(self, words: list[str], options: dict[str, str]) -> Command:
        expected = self._digest(options["expect"]) if "expect" in options else None
        return DeleteTag(RepositoryName.parse(words[0]), Tag.parse(words[1]), expected)

    def delete_manifest(self, words: list[str], _options: dict[str, str]) -> Command:
        return DeleteManifest(RepositoryName.parse(words[0]), self._digest(words[1]))

    def delete_blob(self, words: list[str], _options: dict[str, str]) -> Command:
        return DeleteBlob(RepositoryName.parse(words[0]), self._digest(words[1]))

    def add_lease_holder(self, words: list[str], _options: dict[str, str]) -> Command:
        return AddLeaseHolder(words[0])

    def remove_lease_holder(self, words: list[str], _options: dict[str, str]) -> Command:
        return RemoveLeaseHolder(words[0])

    def policy(self, words: list[str], _options: dict[str, str]) -> Command:
        version, *regions = words
        spec = msgspec.json.encode({"repositories": ["**"], "regions": regions[0].split(",")}) if regions else None
        return WriteResources((ResourceWrite("ReplicationRule", "all", spec, int(version)),))

    def residency(self, words: list[str], _options: dict[str, str]) -> Command:
        spec = msgspec.json.encode({"repositories": ["hr/*"], "denied_regions": words[0].split(",")}) if words else None
        return WriteResources((ResourceWrite("ResidencyRule", "hr", spec),))

    def expire(self, _words: list[str], options: dict[str, str]) -> Command:
        return ExpireManifests(1000 * int(options.get("before", self._seconds)), 0)

    def mark(self, words: list[str], options: dict[str, str]) -> Command:
        digests = self._digests(words[1])
        return MarkBlobs(RepositoryName.parse(words[0]), digests, int(options.get("scanned", self._index)))

    def sweep(self, words: list[str], options: dict[str, str]) -> Command:
        before_ms = 1000 * int(options.get("before", self._seconds))
        return SweepBlobs(RepositoryName.parse(words[0]), self._digests(words[1]), before_ms)

    def drop_locations(self, words: list[str], _options: dict[str, str]) -> Command:
        return DropBlobLocations(_store(words[0]), self._digests(words[1]), denied="denied" in words)


def _store(word: str) -> StoreId:
    return StoreId(hashlib.md5(word.encode(), usedforsecurity=False).hexdigest())


class _Reader:
    """A context manager for a read-only connection."""

    def __init__(self, path: Path) -> None:
        self._connection = files.open_reader(path)

    def __enter__(self) -> sqlite.Connection:
        return self._connection

    def __exit__(self, *_: object) -> None:
        self._connection.close()


_COMMANDS: dict[str, Callable[[Scenario, list[str], dict[str, str]], Command]] = {
    "record": Scenario.record,
    "mount": Scenario.mount,
    "stage": Scenario.stage,
    "put": Scenario.put,
    "delete-tag": Scenario.delete_tag,
    "delete-manifest": Scenario.delete_manifest,
    "delete-blob": Scenario.delete_blob,
    "add-lease-holder": Scenario.add_lease_holder,
    "remove-lease-holder": Scenario.remove_lease_holder,
    "policy": Scenario.policy,
    "residency": Scenario.residency,
    "expire": Scenario.expire,
    "mark": Scenario.mark,
    "sweep": Scenario.sweep,
    "drop-locations": Scenario.drop_locations,
}

_DUMP = (
    "SELECT 'catalog mod_index=' || catalog_mod_index || ' time=' || (log_time_ms / 1000) FROM meta",
    "SELECT 'repository ' || name || ' tags_mod_index=' || tags_mod_index FROM repositories ORDER BY name",
    "SELECT 'blob ' || name || ' ' || word(digest) || ' size=' || b.size_bytes || ' mod_index=' || l.mod_index"
    " || ' locations=' || (SELECT count(*) FROM blob_locations h WHERE h.blob = b.id)"
    " FROM links l JOIN blobs b ON b.id = blob JOIN repositories r ON r.id = repository ORDER BY name, word(digest)",
    "SELECT 'marked ' || name || ' ' || word(digest) || ' since=' || (time_ms / 1000) FROM gc_marks"
    " JOIN blobs b ON b.id = blob JOIN repositories r ON r.id = repository ORDER BY name, word(digest)",
    "SELECT 'manifest ' || name || ' ' || word(digest) || ' ' || short(media_type) || ' subject=' || word(subject)"
    " || ' mod_index=' || m.mod_index || ' blobs='"
    " || (SELECT count(*) FROM manifest_blobs n WHERE n.content = m.content"
    " AND n.repository = m.repository) || ' children=' || (SELECT count(*) FROM manifest_children n"
    " WHERE n.content = m.content AND n.repository = m.repository)"
    " FROM manifests m JOIN contents c ON c.id = content JOIN repositories r ON r.id = repository"
    " ORDER BY name, word(digest)",
    "SELECT 'deleted ' || name || ' ' || word(digest) || ' since=' || (time_ms / 1000) FROM deleted_manifests"
    " JOIN contents c ON c.id = content JOIN repositories r ON r.id = repository ORDER BY name, word(digest)",
    "SELECT 'tag ' || r.name || ' ' || t.name || ' -> ' || word(digest) || ' mod_index=' || t.mod_index"
    " FROM tags t JOIN contents c ON c.id = content JOIN repositories r ON r.id = repository ORDER BY r.name, t.name",
    "SELECT 'referrers ' || name || ' ' || word(s.digest) || ' mod_index=' || s.mod_index || ':' || coalesce("
    "(SELECT group_concat(' ' || line, '') FROM (SELECT word(f.digest) || '(' || coalesce(artifact_type, '-') || ')'"
    " AS line FROM referrers f WHERE f.repository = r.id AND f.subject = s.digest ORDER BY line)), '')"
    " FROM subjects s JOIN repositories r ON r.id = repository ORDER BY name, word(s.digest)",
    "SELECT 'staged ' || repository || ' ' || word(digest) || ' ' || part || '/' || parts || ' entry=' || entry"
    " FROM staged ORDER BY entry",
    "SELECT 'proposer ' || id || ' ' || p.name || ' acknowledged=' || acknowledged || ' used=' || (used_ms / 1000)"
    " || ' results=' || coalesce((SELECT group_concat(sequence) FROM (SELECT sequence FROM results"
    " WHERE proposer = id ORDER BY sequence)), '-') FROM proposers p ORDER BY id",
    "SELECT 'lease holder ' || name || ' since=' || since || ' list=' || lease_holders_mod_index"
    " FROM lease_holders, meta ORDER BY name",
    "SELECT 'kind ' || kind || ' mod_index=' || mod_index || ' set=' || (time_ms / 1000) FROM resource_kinds"
    " ORDER BY kind",
    "SELECT 'resource ' || kind || '/' || name || ' version=' || version || ' ' || CAST(spec AS TEXT) FROM resources"
    " ORDER BY kind, name",
    "SELECT 'tombstone ' || r.name || ' ' || CASE t.kind WHEN 1 THEN t.name ELSE word(t.name) END"
    " || ' mod_index=' || t.mod_index"
    " FROM tombstones t JOIN repositories r ON r.id = t.repository ORDER BY r.name, t.mod_index, t.kind, t.name",
    "SELECT 'compacted ' || compacted_index FROM meta WHERE compacted_index > 0",
)


def _split(line: str) -> tuple[list[str], dict[str, str]]:
    words = line.split()
    options = dict(word.split("=", 1) for word in words if "=" in word)
    return [word for word in words if "=" not in word], options


def replay(script: str, directory: Path) -> str:
    """Run a script and return its text with the current output."""
    scenario = Scenario(directory)
    try:
        return "\n\n".join(_replay_block(block, scenario) for block in script.strip().split("\n\n")) + "\n"
    finally:
        scenario.close()


def _replay_block(block: str, scenario: Scenario) -> str:
    lines = block.partition("\n----")[0].split("\n")
    commands = [line for line in lines if line and not line.startswith("#")]
    if not commands:
        return block
    printed = [text for line in commands for text in scenario.run(line)]
    return "\n".join([*lines, "----", *printed])


def main() -> int:
    """List the scripts whose expected output differs from the current output, or update them with --write."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("--write", action="store_true", help="update the scripts with their current output")
    write = parser.parse_args().write
    different = 0
    for path in sorted(DIRECTORY.glob("*.txt")):
        with tempfile.TemporaryDirectory() as directory:
            replayed = replay(path.read_text(), Path(directory) / "state")
        if replayed != path.read_text():
            different += 1
            print(f"{'wrote' if write else 'differs'}: {path.name}")
            if write:
                path.write_text(replayed)
    return 0 if write else min(different, 1)


if __name__ == "__main__":
    sys.exit(main())
