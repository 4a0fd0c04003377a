"""The pull times and the usage counts in the files of 1.0.0rc2 are kept."""

import asyncio
import tarfile
from contextlib import closing
from pathlib import Path

from consensus.system import sqlite
from node.features.identity.pulls.file import with_file


def rows(path, table):
    with closing(sqlite.connect(path)) as connection:
        return connection.execute(f"SELECT * FROM {table}").fetchall()


def test_one_file_has_the_rows_of_both(tmp_path):
    with tarfile.open(Path(__file__).with_name("data.tar.xz")) as archive:
        for name in ("pulls.sqlite", "usage.sqlite"):
            (tmp_path / name).write_bytes(archive.extractfile(f"./eu/{name}").read())
    tables = {"pulls": "pulls.sqlite", "usage_counts": "usage.sqlite", "source": "usage.sqlite"}
    before = {table: rows(tmp_path / name, table) for table, name in tables.items()}
    assert before["pulls"]

    asyncio.run(with_file(tmp_path, lambda _: None))
    assert not (tmp_path / "pulls.sqlite").exists()
    assert {table: rows(tmp_path / "usage.sqlite", table) for table in tables} == before

    (tmp_path / "pulls.sqlite").symlink_to("usage.sqlite")  # As 1.0.0rc3 leaves it.
    asyncio.run(with_file(tmp_path, lambda _: None))
    assert len(rows(tmp_path / "usage.sqlite", "unknown_pulls")) == 1
