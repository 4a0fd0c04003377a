"""Prints the entries of a lock file that apply to a version of Python: `select_requirements.py LOCK_FILE 3.11`.

`pip download --python-version` selects wheels for that version, but evaluates markers for the Python that runs pip.
"""

import sys
from pathlib import Path

from packaging.markers import Marker
from packaging.version import Version


def select_requirements(lock: str, python: str) -> list[str]:
    """Return the requirements for a version such as "3.11", with their hashes and without their markers."""
    environment = {"python_version": python, "python_full_version": str(Version(f"{python}.0"))}
    environment["sys_platform"] = "linux"  # The bundle is for servers, wherever it is built.
    selected = []
    for entry in lock.replace("\\\n", "").splitlines():
        requirement, separator, hashes = entry.partition(" --hash")
        package, _, marker = requirement.partition(";")
        if not marker or Marker(marker.strip()).evaluate(environment):
            selected.append(package.strip() + separator + hashes)
    return selected


if __name__ == "__main__":
    lock_file, version = sys.argv[1:]
    print("\n".join(select_requirements(Path(lock_file).read_text(), version)))
