"""The states in the backups of 1.0.0rc1, which are converted whenever they are fetched.

The conversion leaves out the resources that it cannot express. Only a restore needs those, so it alone refuses.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path

import apsw

from consensus.errors import DECODE_ERRORS, VersionUnsupported
from consensus.system import sqlite
from consensus.version import INITIAL_CLUSTER_VERSION
from node.features.operations.backup import queries
from node.features.operations.backup.streams import BackupError, DamagedContent
from node.features.operations.convert.queries import position
from node.features.operations.convert.report import OLD_RELEASE, ConversionRefused, Report
from node.features.operations.convert.resources import NodeInputs
from node.features.operations.convert.state import convert_state, invalid_resources, require_convertible
from node.resources.keys import id_of
from node.resources.kinds import KindCatalog

OnConversion = Callable[[Path, Report], None]


def convert_if_old(path: Path, keys: Iterable[bytes], on_conversion: OnConversion | None = None) -> None:
    """Replace an untrusted state that is older than the initial cluster version. The caller must then validate it.

    Raises:
        DamagedContent: the file is not such a state.
        VersionUnsupported: it is too old to be converted.
        BackupError: the local disk is full or has failed.
    """
    if not _is_old(path):
        return

    converted = path.with_name("converted")
    try:
        report = convert_state(path, converted, NodeInputs({id_of(key): key for key in keys}, settings={}))
    except (apsw.FullError, apsw.IOError, apsw.CantOpenError) as error:
        raise BackupError(
            f"cannot convert the state of {OLD_RELEASE} in {path.parent}: {error}. Check the free space of that disk"
        ) from error
    except (sqlite.Error, *DECODE_ERRORS, LookupError, TypeError, AttributeError) as error:
        raise DamagedContent(f"the state of {OLD_RELEASE} cannot be converted: {error}") from error
    converted.replace(path)
    if on_conversion:
        on_conversion(path, report)


def require_complete(path: Path, report: Report, kinds: KindCatalog) -> None:
    """Raise BackupError if the conversion of a state has left out resources."""
    if problems := report.problems + invalid_resources(path, kinds):
        raise BackupError(
            f"the backup has resources that cannot be converted: {'; '.join(problems)}. Restore it with Meridian "
            f"{OLD_RELEASE}, change them there, and run `meridian admin convert`"
        )


def _is_old(path: Path) -> bool:
    """Return False also for a file that is not a state, which the validation then reports."""
    try:
        with closing(sqlite.connect(path, "ro")) as connection:
            queries.distrust_schema(connection)
            if queries.has_virtual_rows(connection):
                return False
            cluster_version = position(connection).cluster_version
            if cluster_version >= INITIAL_CLUSTER_VERSION or not queries.is_intact(connection):
                return False
        require_convertible(cluster_version)
    except sqlite.Error, TypeError:
        return False
    except ConversionRefused as error:
        raise VersionUnsupported(str(error)) from error
    return True
