"""Simulated registry clients that push, delete and read through any node.

After receiving a result, a client often reads the same key again on other nodes.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from typing import Protocol

from chaos.simulation.client import ClientWorld, LogClient, PendingProposal
from chaos.simulation.leased.checker import ReadChecker, affected_keys
from chaos.simulation.leased.gateway import ReadReply, SimulatedGateway
from chaos.simulation.leased.metadata import SimulatedMetadataServer
from chaos.simulation.leased.model import ReadKey
from chaos.simulation.machine import Machine
from consensus.model.manifest import ManifestFacts
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.commands.base import Command, CommandResult
from consensus.state.commands.manifests import ABSENT, DeleteManifest, DeleteTag, PutManifest, TagPrecondition

_REPOSITORIES = tuple(map(RepositoryName, ("app", "team/app", "team/web", "team/db")))
_WEIGHTS = (12, 4, 1, 1)
_TAGS = tuple(map(Tag, ("latest", "v1", "v2")))
_SUBJECTS = tuple(Digest("sha256", hashlib.sha256(name).hexdigest()) for name in (b"one", b"two"))
_MEDIA_TYPE = "application/vnd.oci.image.manifest.v1+json"
HOT_KEY = ReadKey("tag", "app", "latest")  # The tag that `RegistryClient.write_on` changes.
_MAX_READ_CHAIN = 4  # The maximum number of consecutive reads of one key.


class RegistryCluster(Protocol):
    """The simulated components that a registry client uses."""

    gateways: dict[str, SimulatedGateway]
    metadata_servers: dict[str, SimulatedMetadataServer]
    read_checker: ReadChecker


class RegistryClient(LogClient):
    """A client that proposes registry commands, and receives their results according to rule 1."""

    def __init__(self, client_id: int, world: ClientWorld, seed: int, *, cluster: RegistryCluster) -> None:
        super().__init__(client_id, world, seed, real_state=True)
        self._cluster = cluster
        self._commands: dict[int, Command] = {}
        self._floors: dict[int, int] = {}  # The checker's floor when each command was first sent.
        self._pushed: list[tuple[RepositoryName, Digest]] = []
        self._last_read_digests: dict[tuple[str, str], Digest] = {}  # The digest of each tag when it was last read.
        self._hot_tag = self._rng.choice(("latest", "v1"))

    def read(self) -> None:
        """Read a random key on a random node, and possibly again on other nodes."""
        if not self.stopped:
            self._read(self._random_key(), self._random_nodes(self._rng.randint(1, _MAX_READ_CHAIN)))

    def read_on(self, nodes: list[str], key: ReadKey | None = None, done: Callable[[], None] = lambda: None) -> None:
        """Read `key`, or a random key, on each of these nodes in turn. Call `done` if all reads succeed."""
        self._read(key or self._random_key(), nodes, done)

    def write_on(self, node: str, done: Callable[[], None] = lambda: None, *, delete: bool = False) -> None:
        """Push or delete the tag `HOT_KEY` through one node, and call `done` when the result arrives."""
        if not self._session_id:
            self.propose()
            return
        self._last_sequence = sequence = self._last_sequence + 1
        repository = RepositoryName(HOT_KEY.repository)
        tag = Tag(HOT_KEY.name)
        put = self._put(repository, None, (tag,))
        self._commands[sequence] = DeleteTag(repository, tag, None) if delete else put
        self._submit(PendingProposal(self._payload(sequence), sequence, self._world.now, node, done))

    def _random_nodes(self, count: int) -> list[str]:
        return self._rng.choices(list(self._cluster.gateways), k=count)

    def _read(self, key: ReadKey, nodes: list[str], done: Callable[[], None] = lambda: None) -> None:
        node, *others = nodes
        read_checker = self._cluster.read_checker
        floor = read_checker.floor
        stale_floor = read_checker.stale_floor(node)

        def on_reply(reply: ReadReply | None) -> None:
            if reply is None:
                return
            self.reads += 1
            self._check_reply(node, key, reply, floor=floor, stale_floor=stale_floor)
            if not others:
                done()
            elif not self.stopped:
                self._read(key, others, done)

        self._cluster.gateways[node].read(key, on_reply)

    def _check_reply(self, node: str, key: ReadKey, reply: ReadReply, *, floor: int, stale_floor: int) -> None:
        world = self._world
        read_checker = self._cluster.read_checker
        world.trace.add(
            world.now, "read", node, key.kind, key.repository, key.name[-6:], str(reply.value)[-40:], reply.stale
        )
        if reply.stale is None:
            read_checker.check_read(node, world.now, key, reply.value, floor)
        else:
            read_checker.check_stale_read(node, world.now, key, reply.value, reply.stale, floor=stale_floor)
        if key.kind == "tag" and isinstance(reply.value, str):
            self._last_read_digests[key.repository, key.name] = Digest.parse(reply.value)

    def _on_committed(self, machine: Machine, request: PendingProposal, index: int) -> None:
        """Handle a committed proposal by waiting for its result, which rule 1 may delay."""
        world = self._world
        world.checker.on_client_ack(machine.name, request.payload, index)

        def on_result(result: CommandResult | None) -> None:
            if result is None:
                self._retry(request)
                return

            world.trace.add(world.now, "result", machine.name, index, result.status, result.index, result.mod_index)
            self.acknowledged += 1
            if not request.sequence:
                self._session_id = self._session_id or result.index
                return

            command = self._commands[request.sequence]
            self._cluster.read_checker.check_write(world.now, result.index, self._floors[request.sequence])
            self._finish(request.sequence)
            if request.on_result is not None:
                request.on_result()
            elif not self.stopped and self._rng.random() < 0.7:
                self._read(self._rng.choice(affected_keys(command)), self._random_nodes(2))

        self._cluster.metadata_servers[machine.name].wait_for_result(index, on_result)

    def _payload(self, sequence: int) -> bytes:
        command = self._commands.get(sequence)
        if command is None:
            command = self._commands[sequence] = self._random_command()
        self._floors.setdefault(sequence, self._cluster.read_checker.floor)
        return self._envelope(sequence, command)

    # Random requests

    def _random_key(self) -> ReadKey:
        rng = self._rng
        repository = self._random_repository()
        kind = rng.choices(("tag", "tags", "referrers", "manifest", "catalog"), (10, 4, 3, 2, 1))[0]
        if kind == "catalog":
            return ReadKey(kind)
        if kind == "tag":
            return ReadKey(kind, repository.value, self._random_tag().value)
        if kind == "referrers":
            return ReadKey(kind, repository.value, str(rng.choice(_SUBJECTS)))
        if kind == "manifest" and self._pushed:
            repository, digest = rng.choice(self._pushed[-4:])
            return ReadKey(kind, repository.value, str(digest))
        return ReadKey("tags", repository.value)

    def _random_command(self) -> Command:
        roll = self._rng.random()
        repository = self._random_repository()
        if roll < 0.25:
            tag = self._random_tag()
            last_digest = self._last_read_digests.get((repository.value, tag.value))
            return DeleteTag(repository, tag, last_digest if self._rng.random() < 0.3 else None)
        if roll < 0.35 and self._pushed:
            return DeleteManifest(*self._rng.choice(self._pushed[-4:]))
        return self._random_put(repository)

    def _random_put(self, repository: RepositoryName) -> PutManifest:
        rng = self._rng
        subject = rng.choice(_SUBJECTS) if rng.random() < 0.4 else None
        tags = () if subject and rng.random() < 0.5 else (self._random_tag(),)
        expected = self._random_precondition(repository, tags[0]) if tags else None
        return self._put(repository, subject, tags).expecting(expected)

    def _put(self, repository: RepositoryName, subject: Digest | None, tags: tuple[Tag, ...]) -> PutManifest:
        content = json.dumps({"by": self.key, "number": self._last_sequence}).encode()
        digest = Digest("sha256", hashlib.sha256(content).hexdigest())
        self._pushed.append((repository, digest))
        facts = ManifestFacts(_MEDIA_TYPE, None, subject, (), (), ())
        return PutManifest(repository, digest, len(content), content, facts, tags)

    def _random_precondition(self, repository: RepositoryName, tag: Tag) -> TagPrecondition:
        roll = self._rng.random()
        if roll < 0.2:
            return self._last_read_digests.get((repository.value, tag.value))
        return ABSENT if roll < 0.3 else None

    def _random_repository(self) -> RepositoryName:
        return self._rng.choices(_REPOSITORIES, _WEIGHTS)[0]

    def _random_tag(self) -> Tag:
        return Tag(self._hot_tag) if self._rng.random() < 0.4 else self._rng.choice(_TAGS)
