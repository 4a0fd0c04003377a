"""Reading passphrases, and opening the destinations whose passphrase 1.0.0rc2 read in another way."""

import asyncio
from pathlib import Path

import pytest
from click.testing import CliRunner

from node.features.operations.backup import cli
from node.features.operations.backup.archive import open_archive


async def _initialize(destination: Path, passphrase: str) -> None:
    async with open_archive(str(destination), passphrase, create=True):
        pass


@pytest.mark.parametrize(
    ("stored", "file_content", "opens"),
    [
        ("pässword ", "\ufeffpässword \r\n", True),
        ("\ufeffsecret", "\ufeffsecret\r\n", True),
        ("\ufeffsecret", "secret", True),
        ("\ufeff", "\ufeff\n", True),
        ("secret", "secret\r\n\r\n", True),
        ("\ufefftwo\nlines", "\ufefftwo\r\nlines\r\n", True),
        ("secret\n", "secret\n", True),
        ("\ufeffsecret\r", "\ufeffsecret\r\n", True),
        ("${BACKUP_PASSPHRASE}", "${BACKUP_PASSPHRASE}\n", True),
        ("secret", "secret \n", False),
    ],
)
def test_existing_destination_opens_with_its_passphrase(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stored: str, file_content: str, opens: bool
) -> None:
    monkeypatch.setattr("node.features.operations.backup.encryption.SCRYPT_COST", 16)
    asyncio.run(_initialize(tmp_path / "backup", stored))
    (tmp_path / "passphrase").write_bytes(file_content.encode())

    from_file = CliRunner().invoke(cli.clean, [str(tmp_path / "backup"), f"--passphrase-file={tmp_path}/passphrase"])
    from_variable = CliRunner().invoke(cli.clean, [str(tmp_path / "backup")], env={"MERIDIAN_PASSPHRASE": file_content})
    assert [result.exit_code for result in (from_file, from_variable)] == [0 if opens else 1] * 2


def test_new_passphrase_loses_only_its_mark_and_its_final_line_ending() -> None:
    arguments = ["backups", "--passphrase-file=-"]
    with CliRunner().isolation(input=b"\xef\xbb\xbf two\r\nlines \r\n"):
        assert cli.create.make_context("create", arguments).params["passphrase"] == " two\r\nlines "
