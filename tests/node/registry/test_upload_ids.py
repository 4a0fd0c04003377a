"""Tests for signing and verifying upload IDs."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from consensus.model.names import RepositoryName
from consensus.system.entropy import new_uuid
from node.errors import UploadUnknown
from node.registry.upload_ids import UploadIds, owner_node, split_offset, with_offset

APP = RepositoryName("team/app")
UPLOAD_IDS = UploadIds("1" * 32, b"s" * 32)


def test_signed_id_verifies_to_its_upload_id() -> None:
    upload_id = new_uuid()
    signed_id = UPLOAD_IDS.sign(upload_id, APP)
    assert UPLOAD_IDS.verify(signed_id, APP) == upload_id
    assert signed_id.startswith(f"{upload_id}.{'1' * 32}.")
    assert UploadIds("1" * 32, b"s" * 32).verify(signed_id, APP) == upload_id


@pytest.mark.parametrize(
    "other",
    [UploadIds("1" * 32, b"t" * 32), UploadIds("2" * 32, b"s" * 32)],
    ids=["another secret", "another node"],
)
def test_signed_id_is_rejected_by_another_node_or_cluster(other: UploadIds) -> None:
    with pytest.raises(UploadUnknown):
        other.verify(UPLOAD_IDS.sign(new_uuid(), APP), APP)


def test_signed_id_is_bound_to_its_repository() -> None:
    for name in ("team/ap", "team/app/x", "app", "team"):
        with pytest.raises(UploadUnknown):
            UPLOAD_IDS.verify(UPLOAD_IDS.sign(new_uuid(), APP), RepositoryName(name))


def test_changing_any_character_invalidates_signed_id() -> None:
    signed_id = UPLOAD_IDS.sign(new_uuid(), APP)
    for position, character in enumerate(signed_id):
        forged = signed_id[:position] + ("0" if character != "0" else "1") + signed_id[position + 1 :]
        with pytest.raises(UploadUnknown):
            UPLOAD_IDS.verify(forged, APP)


@given(st.text(max_size=400))
def test_arbitrary_text_is_rejected(text: str) -> None:
    with pytest.raises(UploadUnknown):
        UPLOAD_IDS.verify(text, APP)


@given(st.integers(0, 10**18 - 1))
def test_offset_in_url_does_not_change_upload_or_owner(offset: int) -> None:
    upload_id = "12345678-1234-1234-1234-123456789012"  # It ends like an offset.
    signed_id = UPLOAD_IDS.sign(upload_id, APP)
    segment = with_offset(signed_id, offset)
    assert split_offset(segment) == (signed_id, offset)
    assert (UPLOAD_IDS.verify(segment, APP), owner_node(segment)) == (upload_id, "1" * 32)


@pytest.mark.parametrize("suffix", ["-", "--1", "-1-1", "-x", "-\u0661", "-1\n", "-" + "9" * 19])
def test_malformed_offset_is_rejected(suffix: str) -> None:
    with pytest.raises(UploadUnknown):
        UPLOAD_IDS.verify(UPLOAD_IDS.sign(new_uuid(), APP) + suffix, APP)


def test_short_secret_is_rejected() -> None:
    with pytest.raises(ValueError, match="16 bytes"):
        UploadIds("1", b"short")


def test_owner_node_is_readable_without_secret() -> None:
    assert owner_node(UPLOAD_IDS.sign(new_uuid(), APP)) == "1" * 32
    for text in ("", ".", "a.b", "a.b.c.d", "a" * 300 + ".b.c", "..", "a..c", "a.b.\u00e9"):
        assert owner_node(text) == ""
