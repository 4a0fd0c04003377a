"""Linux system calls that the filesystem store uses."""

from __future__ import annotations

from pathlib import Path

import pytest

from node.storage import syscalls
from node.storage.syscalls import check_write_back


@pytest.mark.parametrize("knows_ranges", [True, False])
def test_check_write_back_succeeds_on_a_file_and_raises_os_errors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, knows_ranges: bool
) -> None:
    if not knows_ranges:
        monkeypatch.setattr(syscalls, "_has_write_back", lambda: False)
    with (tmp_path / "data").open("wb") as file:
        file.write(b"content" * 100_000)
        check_write_back(file.fileno())
    with pytest.raises(OSError, match="Bad file descriptor"):
        check_write_back(1 << 20)
