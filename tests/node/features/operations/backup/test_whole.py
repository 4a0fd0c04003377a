"""A backup has everything in its scope, or it fails."""

from __future__ import annotations

import asyncio
import json
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from click.testing import CliRunner, Result

from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.resources import get_resource
from consensus.state.read.view import StateReader
from consensus.system import disk
from node.auth.credentials import Credential, credentials_of, verify_password, with_credentials
from node.config.schema import StorageConfig
from node.features.operations.backup import cli, scratch
from node.features.operations.backup.streams import BackupError
from node.resources.keys import SECRET_KEYS, KeyFiles, id_of
from tests.support.backups import KEY, Registry, node_config

encrypted = pytest.mark.parametrize("registry", ["passphrase"], indirect=True)


async def verify(registry: Registry, passphrase: str = "") -> Result:
    arguments = [str(registry.root / "backup"), "--json"]
    return await asyncio.to_thread(CliRunner().invoke, cli.verify, arguments, env={"MERIDIAN_PASSPHRASE": passphrase})


@pytest.mark.parametrize(
    ("passphrase", "refusal"),
    [("", "--without-secrets"), ("${BACKUP_PASSPHRASE}", "only a placeholder"), ("\ufeff\r\n", "is empty")],
)
def test_backup_needs_a_real_passphrase(tmp_path: Path, passphrase: str, refusal: str) -> None:
    result = CliRunner().invoke(cli.create, [str(tmp_path / "backup")], env={"MERIDIAN_PASSPHRASE": passphrase})
    assert (result.exit_code, refusal in result.output) == (2, True)
    assert not (tmp_path / "backup").exists()


async def test_backup_without_secrets_has_no_hashes(registry: Registry) -> None:
    for number in range(40):  # These fill several pages, and then move between them.
        password = Credential(id=f"id-{number}", type="password", hash="$argon2id$" + "x" * 10 * number)
        key = Credential(id=f"key-{number}", type="key", hash="the hash of a key")
        spec = msgspec.json.encode(with_credentials({}, [password, key]))
        registry.node.apply(WriteResources((ResourceWrite("User", f"user-{number % 30}", spec),)))

    created = await registry.create(without_secrets=True)
    assert created.failures("") == []
    assert (created.manifest.accounts_without_credentials, created.manifest.is_complete) == (30, False)
    state = (registry.root / "backup/states" / created.manifest.id).read_bytes()
    assert (b"argon2" in state, b"the hash of a key" in state) == (False, False)
    assert (await verify(registry)).exit_code == 0

    await registry.restore()
    with closing(StateReader(registry.root / "new/state")) as reader:
        user = reader.read_blocking(lambda txn: get_resource(txn, "User", "user-20"))
    (restored,) = credentials_of(msgspec.json.decode(user.spec))
    assert restored == Credential(id="id-20", type="password")
    assert not await verify_password(restored, "")


@encrypted
async def test_secret_whose_key_no_member_has_fails_the_backup(registry: Registry) -> None:
    registry.put_resource("Webhook", url="https://example.com/", secret=f"{id_of(KEY)}:sealed")
    (failure,) = (await registry.create()).failures("")
    assert failure.startswith("the backup lacks 1 secrets (Webhook/a/secret)")
    assert (await verify(registry, "passphrase")).exit_code == 1


@encrypted
async def test_backup_has_the_keys_that_only_internal_resources_need(registry: Registry) -> None:
    KeyFiles(node_config(registry.root)).store(KEY)
    registry.node.apply(WriteResources((ResourceWrite(SECRET_KEYS.name, id_of(KEY), b"{}"),)))
    assert (await registry.create()).manifest.keys == (KEY,)
    assert (await registry.create(without_secrets=True)).manifest.keys == ()


async def test_denied_images_fail_a_backup_unless_its_scope_leaves_them_out(registry: Registry) -> None:
    file = registry.file_of(registry.push("v1"))
    registry.put_resource("ResidencyRule", repositories=["team/*"], denied_regions=["us"])

    for region in ("us", "eu"):
        scoped = await registry.create(region, except_repositories=("team/**",))
        assert (scoped.failures(""), scoped.excluded_images, file.exists()) == ([], ["team/app:v1"], False)
        assert not scoped.manifest.is_complete
    assert (await verify(registry)).exit_code == 0

    failed = await registry.create("us", except_repositories=("other/**",))
    (failure,) = failed.failures("")
    assert failure.startswith("the backup lacks 1 images (team/app:v1), because a residency rule")
    result = await verify(registry)
    assert result.exit_code == 1
    assert json.loads(result.stdout)["incomplete"] == {
        failed.manifest.id: "it lacks 1 blobs that a residency rule denied"
    }


async def test_node_below_its_reserve_is_backed_up(registry: Registry) -> None:
    config = msgspec.structs.replace(node_config(registry.root), storage=StorageConfig(min_free_bytes=2**60))
    assert scratch.choose_scratch(config, registry.archive.destination) == registry.root / "scratch"


@pytest.mark.parametrize("other_disk", ["tmp", "backup", None])
async def test_full_disk_does_not_prevent_a_backup_to_another_disk(
    registry: Registry, monkeypatch: pytest.MonkeyPatch, other_disk: str | None
) -> None:
    def is_on_other_disk(directory: Path, *_: object) -> bool:
        return directory.name == other_disk

    registry.push("v1")
    (registry.root / "tmp").mkdir()
    monkeypatch.setattr(scratch, "tempfile", SimpleNamespace(**vars(scratch.tempfile)))
    monkeypatch.setattr(scratch.tempfile, "gettempdir", lambda: registry.root / "tmp")
    monkeypatch.setattr(scratch, "_is_other_disk_with_room", is_on_other_disk)
    monkeypatch.setattr(disk, "free_bytes", lambda _: 0)

    if other_disk is None:
        with pytest.raises(BackupError, match="more free space"):
            await registry.create()
    else:
        assert (await registry.create()).manifest.blobs == 1
    assert not (registry.root / "scratch").exists()
    assert list(registry.root.rglob(f"{scratch.SCRATCH_PREFIX}*")) == []
