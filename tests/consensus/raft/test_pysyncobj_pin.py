"""Tests that only the pinned pysyncobj release is accepted, and that only one module uses it."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pysyncobj
import pysyncobj.syncobj as syncobj
import pytest

from consensus.raft.pysyncobj_pin import RELEASE, RaftRole, now, use_clock
from consensus.system import clock

ROOT = Path(__file__).parents[3]
# An import of the library, a private member of `SyncObj`, or one of its other members with a camelCase name.
_CAMEL_CASE_MEMBERS = "|".join(name for name in vars(syncobj.SyncObj) if re.fullmatch(r"_?[a-z]+[A-Z]\w*", name))
LIBRARY_USE = re.compile(rf"^\s*(from|import) pysyncobj\b|_SyncObj__|\.({_CAMEL_CASE_MEMBERS})\b", re.MULTILINE)


def import_pin(directory: Path) -> subprocess.CompletedProcess[str]:
    """Import `pysyncobj_pin` in a subprocess that uses the copy of pysyncobj in `directory`."""
    environment = os.environ | {"PYTHONPATH": f"{directory}{os.pathsep}{ROOT}"}
    command = [sys.executable, "-c", "import consensus.raft.pysyncobj_pin, pysyncobj; print(pysyncobj.__file__)"]
    return subprocess.run(command, env=environment, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)


@pytest.fixture
def library_copy(tmp_path: Path) -> Path:
    return Path(shutil.copytree(Path(str(pysyncobj.__file__)).parent, tmp_path / "pysyncobj"))


def test_pinned_release_is_accepted(library_copy: Path) -> None:
    process = import_pin(library_copy.parent)
    assert process.stdout.strip() == str(library_copy / "__init__.py"), process.stderr


@pytest.mark.parametrize(
    ("file", "old", "new"),
    [("version.py", RELEASE, "0.3.18"), ("syncobj.py", "votesCount = 1", "votesCount = 2")],
    ids=["version", "source"],
)
def test_other_version_or_modified_source_is_rejected(library_copy: Path, file: str, old: str, new: str) -> None:
    text = (library_copy / file).read_text()
    assert old in text
    (library_copy / file).write_text(text.replace(old, new))
    process = import_pin(library_copy.parent)
    assert process.returncode == 1
    assert f"PysyncobjVersionMismatch: pysyncobj {RELEASE} is required, unmodified" in process.stderr


def test_use_clock_replaces_the_library_clock() -> None:
    try:
        use_clock(lambda: 7)
        assert syncobj.monotonicTime() == now() == 7.0
    finally:
        use_clock(clock.monotonic)


def test_create_journal_returns_its_argument() -> None:
    journal = object()
    assert syncobj.createJournal(journal) is journal


def test_roles_have_the_values_of_the_library() -> None:
    assert all(getattr(syncobj._RAFT_STATE, role.name) == role for role in RaftRole)


def test_only_the_adapter_uses_the_library() -> None:
    files = [file for package in ("consensus", "replication", "node") for file in (ROOT / package).rglob("*.py")]
    users = [file.relative_to(ROOT).as_posix() for file in files if LIBRARY_USE.search(file.read_text())]
    assert users == ["consensus/raft/pysyncobj_pin.py"]


@pytest.mark.parametrize(
    "line", ["import pysyncobj", "    from pysyncobj.node import Node", "core._SyncObj__raftState", "core.otherNodes"]
)
def test_use_of_the_library_is_recognized(line: str) -> None:
    assert LIBRARY_USE.search(f"import os\n{line}\n")
