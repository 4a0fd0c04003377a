"""The preview of a schedule predicts its run."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from node.features.operations.backup import archive
from node.features.operations.backup.archive import open_archive
from node.features.operations.backup.streams import WrongPassphrase
from tests.support.management import Json, document, managed_node, problems


def daily(destination: Path, **fields: Any) -> Json:
    return document("BackupSchedule", "daily", {"destination": str(destination), "passphrase": "first", **fields})


async def test_preview_finds_what_would_make_the_run_fail(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.features.operations.backup.encryption.SCRYPT_COST", 16)
    allowed, other = data_dir / "allowed", data_dir / "other"
    async with managed_node(data_dir, storage={"backup_destinations": [str(allowed)]}) as api:
        refusal = problems(await api.try_apply(daily(other), dry_run=True))["resources[0].spec.destination"]
        assert f"no member may write to {other}" in refusal
        assert (await api.apply(daily(other)))["warnings"] == [refusal]

        assert (await api.apply(daily(allowed, passphrase="mistyped")))["warnings"] == []
        assert "needs 6 characters" in (await api.try_apply(daily(allowed, passphrase="x"))).text
        assert not allowed.exists()
        async with open_archive(str(allowed), "first", create=True):
            await api.apply(daily(allowed))
        for change in (daily(allowed, passphrase="second"), daily(allowed, passphrase="", without_secrets=True)):
            for dry_run in (True, False):
                assert list(problems(await api.try_apply(change, dry_run=dry_run))) == ["resources[0].spec.passphrase"]

        await api.node.push_image("team/app", "v1")
        await api.apply(daily(allowed, region="vault"))
        residency = document("ResidencyRule", "team", {"repositories": ["team/**"], "denied_regions": ["vault"]})
        impact = (await api.apply(residency, dry_run=True))["impact"]
        assert "backups would fail, because residency rules keep 1 tag out of them" in str(impact)

        await api.apply(residency | {"spec": {"repositories": ["team/**"], "denied_regions": ["eu"]}})
        (warning,) = (await api.apply(daily(allowed, region="us"), dry_run=True))["warnings"]
        assert "every run fails, because residency rules keep 1 repository from each member" in warning


async def test_a_wrong_passphrase_is_found_however_long_that_takes(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("node.features.operations.backup.encryption.SCRYPT_COST", 16)
    async with open_archive(str(tmp_path), "first", create=True):
        pass
    unlock = archive._unlock

    async def unlock_after_the_limit(*arguments):
        await asyncio.sleep(0.002)
        return await unlock(*arguments)

    monkeypatch.setattr(archive, "_is_new", AsyncMock(return_value=False))
    monkeypatch.setattr(archive, "_unlock", unlock_after_the_limit)
    with pytest.raises(WrongPassphrase):
        await archive.check_archive(str(tmp_path), "second", connect_seconds=0.001)
