"""Differences between the supported versions and builds of Python, checked on whichever one runs the tests."""

from __future__ import annotations

import asyncio
import errno
import mmap
import os
import ssl
from pathlib import Path

import pytest

from consensus.system import linux
from consensus.system.coalesce import Coalescer
from consensus.system.tls import verifying_context
from deploy.select_requirements import select_requirements
from node.registry.integrity.table import SETS, CopyState, CopyTable
from node.storage.empty_uploads import EmptyUploads

LOCK = """\
old==1 ; python_full_version < '3.12' \\
    --hash=sha256:a
new==2 ; python_full_version >= '3.12' \\
    --hash=sha256:b
any==3 \\
    --hash=sha256:c \\
    --hash=sha256:d
"""


@pytest.mark.parametrize(
    ("python", "expected"), [("3.11", ["old==1", "--hash=sha256:a"]), ("3.12", ["new==2", "--hash=sha256:b"])]
)
def test_bundle_gets_the_requirements_of_the_server(python: str, expected: list[str]) -> None:
    selected = [line.split() for line in select_requirements(LOCK, python)]
    assert selected == [expected, ["any==3", "--hash=sha256:c", "--hash=sha256:d"]]


def test_page_cache_is_read_without_the_support_of_python(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(linux, "_PYTHON_HAS_NOWAIT", False)
    buffer = bytearray(b"......")
    with (tmp_path / "file").open("w+b", buffering=0) as file:
        file.write(b"0123456789")
        try:
            count = linux.read_nowait(file.fileno(), memoryview(buffer)[1:4], 5)
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP:
                raise
            pytest.skip("this file system does not support RWF_NOWAIT")
    assert (count, bytes(buffer)) == (3, b".567..")


def test_descriptors_are_not_inherited_and_errors_have_their_usual_types() -> None:
    for descriptor in (linux.memfd_create("test"), linux.pidfd_open(os.getpid())):
        assert not os.get_inheritable(descriptor)
        os.close(descriptor)
    with pytest.raises(ProcessLookupError):
        linux.pidfd_open(2**30)


def test_clients_verify_servers_without_the_strict_profile(monkeypatch: pytest.MonkeyPatch) -> None:
    default_since_3_13 = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    default_since_3_13.verify_flags |= ssl.VERIFY_X509_STRICT
    monkeypatch.setattr(ssl, "create_default_context", lambda **_: default_since_3_13)
    context = verifying_context()
    assert not context.verify_flags & ssl.VERIFY_X509_STRICT
    assert context.check_hostname
    assert context.verify_mode == ssl.CERT_REQUIRED


async def test_shared_call_that_fails_after_a_caller_has_left_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    release = asyncio.Event()

    async def fail() -> None:
        await release.wait()
        raise ConnectionError

    coalescer = Coalescer(fail)
    leaving = asyncio.create_task(coalescer.join())
    staying = asyncio.create_task(coalescer.join())
    await asyncio.sleep(0)
    leaving.cancel()
    await asyncio.wait([leaving])

    release.set()
    with pytest.raises(ConnectionError):
        await staying
    assert not caplog.records


def test_no_search_reaches_the_end_of_a_mapping(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In Python 3.11.2, which Debian 12 has, such a search reads the next page, and the process can crash."""

    class Mapping(mmap.mmap):
        def find(self, wanted: bytes, start: int, end: int | None = None) -> int:
            assert end is not None
            assert end < len(self)
            return super().find(wanted, start, end)

    monkeypatch.setattr(mmap, "mmap", Mapping)
    table = CopyTable(tmp_path / "copies", "salt")
    key_of_last_set = (SETS - 1).to_bytes(8)
    assert table.get(key_of_last_set) is CopyState.UNKNOWN
    table.put(key_of_last_set, CopyState.INTACT, 60)
    assert table.get(key_of_last_set) is CopyState.INTACT

    uploads = EmptyUploads(tmp_path / "uploads.table")
    assert uploads.add("a" * 36, "sha256")
    assert uploads.lock("b" * 36) is None
    uploads.close()
