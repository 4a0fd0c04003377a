"""The distribution of secret keys among members that share one log but have their own key files."""

from __future__ import annotations

import asyncio
import stat
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from consensus.state.read.resources import list_resources
from node.cluster.client import ClusterClient
from node.config.schema import Config, NodeConfig
from node.errors import SecretUnavailable
from node.management.services import Services
from node.resources.keys import KEY_CALLS, SECRET_KEYS, KeyFiles, Keyring, id_of
from replication.peers.directory import PeerError
from replication.peers.messages import PeerRequest, PeerResponse
from tests.support.management import managed_node

NAMES = ("eu", "us", "ap")


class Members:
    """A keyring for each member, and the network between them. The members in `down` are unreachable."""

    def __init__(self, directory: Path, services: Services) -> None:
        self.down: set[str] = set()
        self.recorded_during_calls: list[list[str]] = []
        self._directory, self._services = directory, services

    def __getitem__(self, name: str) -> Keyring:
        cluster = ClusterClient(self._services.this_member, {*NAMES} - {name}, self)
        return Keyring(self._files(name), self._services.read, self._services.proposer, cluster)

    async def request(self, member: str, request: PeerRequest) -> PeerResponse:
        if member in self.down:
            raise PeerError("connection refused")
        assert request.body
        call = next(call for call in KEY_CALLS if call.path == request.target)
        body = msgspec.json.decode(request.body, type=call.request_type)
        reply = await call.handler(self._files(member), body)  # type: ignore[arg-type]
        self.recorded_during_calls.append(self.recorded())
        return PeerResponse(200, [], msgspec.json.encode(reply))

    def recorded(self) -> list[str]:
        """Return the ids of the keys that are recorded in the log."""
        return [
            each.name for each in self._services.state.read_blocking(lambda txn: list_resources(txn, SECRET_KEYS.name))
        ]

    def key_file(self, name: str, key_id: str) -> Path:
        return self._directory / name / "keys" / key_id

    def _files(self, name: str) -> KeyFiles:
        (self._directory / name).mkdir(exist_ok=True)
        return KeyFiles(Config(node=NodeConfig(name=name, region=name, data_dir=str(self._directory / name))))


@pytest.fixture
async def members(data_dir: Path, tmp_path: Path) -> AsyncIterator[Members]:
    async with managed_node(data_dir) as api:
        yield Members(tmp_path, api.services)


async def test_key_reaches_every_member_before_it_is_recorded(members: Members) -> None:
    value = await members["eu"].encrypt("secret", "purpose")
    assert members.recorded_during_calls == [[], []]
    (key_id,) = members.recorded()
    members.down = {*NAMES}
    for name in NAMES:
        assert await members[name].decrypt(value, "purpose") == "secret"
        assert stat.S_IMODE(members.key_file(name, key_id).stat().st_mode) == 0o600


async def test_unreachable_member_blocks_only_a_new_key(members: Members) -> None:
    members.down = {"ap"}
    with pytest.raises(SecretUnavailable, match=r"ap is unreachable \(connection refused\)"):
        await members["eu"].encrypt("secret", "purpose")
    assert members.recorded() == []
    members.down = set()
    await members["eu"].encrypt("first", "purpose")
    recorded, members.down = members.recorded(), {"ap"}
    with pytest.raises(SecretUnavailable):
        await members["eu"].rotate()
    assert await members["eu"].decrypt(await members["us"].encrypt("second", "purpose"), "purpose") == "second"
    assert members.recorded() == recorded


@pytest.mark.parametrize("damage", [Path.unlink, lambda file: file.write_bytes(b"x" * 32)], ids=["missing", "damaged"])
async def test_member_fetches_a_key_that_it_has_lost(members: Members, damage: object) -> None:
    assert callable(damage)
    value = await members["eu"].encrypt("secret", "purpose")
    (key_id,) = members.recorded()
    for name in ("us", "ap"):
        damage(members.key_file(name, key_id))
    members.down = {"eu"}
    with pytest.raises(SecretUnavailable, match="no reachable member has the key"):
        await members["us"].decrypt(value, "purpose")
    with pytest.raises(SecretUnavailable, match="eu is unreachable"):
        await members["us"].encrypt("secret", "purpose")
    members.down = set()
    assert await members["us"].decrypt(value, "purpose") == "secret"
    assert (await members["ap"].encrypt("other", "purpose")).startswith(key_id)
    assert {id_of(members.key_file(name, key_id).read_bytes()) for name in NAMES} == {key_id}


async def test_rotation_changes_the_active_key_and_keeps_the_old_ones(members: Members) -> None:
    values = []
    for number in range(4):
        key_id = id_of(await members["eu"].rotate())
        values.append(await members["us"].encrypt(str(number), "purpose"))
        assert values[-1].startswith(key_id)
    assert [await members["ap"].decrypt(value, "purpose") for value in values] == ["0", "1", "2", "3"]


async def test_members_can_create_the_first_key_concurrently(members: Members) -> None:
    values = await asyncio.gather(*(members[name].encrypt(name, "purpose") for name in NAMES))
    members.down = {*NAMES}
    for name in NAMES:
        assert tuple([await members[name].decrypt(value, "purpose") for value in values]) == NAMES


async def test_encryption_is_randomized_and_authenticated(members: Members) -> None:
    value = await members["eu"].encrypt("sécret", "purpose")
    assert value != await members["eu"].encrypt("sécret", "purpose")
    assert await members["eu"].decrypt(value, "purpose") == "sécret"
    flipped = f"{value[:40]}{'A' if value[40] != 'A' else 'B'}{value[41:]}"
    for damaged in (flipped, value[:-4], value[:-1], value[:33]):
        with pytest.raises(SecretUnavailable, match="damaged"):
            await members["eu"].decrypt(damaged, "purpose")
