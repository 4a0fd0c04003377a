"""Features that some builds of Python lack, and defaults of Python that Meridian avoids."""

from __future__ import annotations

import asyncio
import errno
import os
import ssl
from pathlib import Path

import pytest

from consensus.system import linux
from consensus.system.coalesce import Coalescer
from consensus.system.tls import verifying_context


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


def test_clients_verify_servers_without_the_strict_profile() -> None:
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
