"""Tests of the member id, and of the fingerprint that reveals a copied log."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from consensus.errors import LogCorrupt, MemberHalted
from consensus.raft.hardstate import HardState
from consensus.raft.identity import FINGERPRINT_FILE, MEMBER_FILE, Fingerprint, load_identity

POSITIONS = {"peer": (2, 30)}


@pytest.fixture
def log(tmp_path: Path) -> Path:
    load_identity(tmp_path / "log")
    assert Fingerprint(tmp_path / "log").check() == {}
    Fingerprint(tmp_path / "log").renew(POSITIONS)
    return tmp_path / "log"


def test_id_lasts_as_long_as_the_log(log: Path) -> None:
    first = load_identity(log)
    HardState.open(log).save_vote(1, "a")
    assert load_identity(log) == first
    shutil.rmtree(log)
    assert load_identity(log).id != first.id


def test_corrupt_files_are_not_replaced(log: Path) -> None:
    for name in (MEMBER_FILE, FINGERPRINT_FILE):
        (log / name).write_bytes(b"{")
    with pytest.raises(LogCorrupt, match="admin rejoin"):
        load_identity(log)
    with pytest.raises(MemberHalted):
        Fingerprint(log).check()


def test_renamed_log_is_the_original(log: Path) -> None:
    assert Fingerprint(log.rename(log.with_name("moved"))).check() == POSITIONS


def test_copied_log_is_detected(log: Path) -> None:
    with pytest.raises(MemberHalted, match="is a copy") as caught:
        Fingerprint(shutil.copytree(log, log.with_name("copy"))).check()
    assert caught.value.kind == "copied"


def test_older_copy_that_overwrites_the_files_in_place_is_detected(log: Path) -> None:
    copy = shutil.copytree(log, log.with_name("copy"))
    Fingerprint(log).renew(POSITIONS)
    shutil.copytree(copy, log, dirs_exist_ok=True)
    with pytest.raises(MemberHalted, match="is a copy"):
        Fingerprint(log).check()
