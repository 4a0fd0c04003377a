"""Installs the pinned version of syft from conda-forge, with its licenses, as PREFIX/bin/syft.

Run it with a Python that has Meridian's dependencies. Without PREFIX, it only downloads the package.
"""

import argparse
import hashlib
import io
import platform
import shutil
import sys
import tarfile
import urllib.request
import zipfile
from pathlib import Path
from typing import NamedTuple

VERSION = "1.44.0"
CHANNEL = "https://conda.anaconda.org/conda-forge"
TIMEOUT_SECONDS = 60


class Package(NamedTuple):
    """The path of a conda package in its channel, and its checksum from the channel's repodata.json."""

    path: str
    sha256: str


PACKAGES = {
    "x86_64": Package(
        f"linux-64/syft-{VERSION}-hfc2019e_0.conda", "52dd0df33a38f6c4d226431bba6da36e6af9a7ed85d1f30c6909bb307bca5f90"
    ),
}
_DESTINATIONS = {"bin/syft": "bin/syft.new", "info/licenses/": "share/licenses/syft/"}


def download(package: Package, channel: str, cache: Path) -> Path:
    """Return the verified file of a package. The cache has the layout of a channel, so it can serve as one."""
    file = cache / package.path
    if file.exists() and _sha256(file) == package.sha256:
        return file

    url = f"{channel}/{package.path}"
    file.parent.mkdir(parents=True, exist_ok=True)
    try:
        with urllib.request.urlopen(url, timeout=TIMEOUT_SECONDS) as response, file.open("wb") as output:  # noqa: S310
            shutil.copyfileobj(response, output)
    except OSError as error:
        sys.exit(f"cannot download {url}: {error}. Set SYFT_CHANNEL to a mirror of conda-forge.")

    if _sha256(file) != package.sha256:
        sys.exit(f"{url} does not have the SHA-256 checksum {package.sha256}")
    return file


def _sha256(file: Path) -> str:
    with file.open("rb") as content:
        return hashlib.file_digest(content, "sha256").hexdigest()


def unpack(file: Path, prefix: Path) -> None:
    """Install the program and the licenses of a .conda file, which is a zip archive of compressed tar archives."""
    with zipfile.ZipFile(file) as package:
        for name in package.namelist():
            if name.endswith(".tar.zst"):
                compressed = io.BytesIO(package.read(name))
                with tarfile.open(fileobj=compressed, mode="r|zst") as archive:
                    _copy_files(archive, prefix)

    downloaded = prefix / _DESTINATIONS["bin/syft"]
    downloaded.chmod(0o755)
    downloaded.replace(prefix / "bin/syft")  # A running node must not find a partial file.


def _copy_files(archive: tarfile.TarFile, prefix: Path) -> None:
    for entry in archive:
        for source, destination in _DESTINATIONS.items():
            content = archive.extractfile(entry) if entry.isfile() and entry.name.startswith(source) else None
            if content:
                target = prefix / destination / entry.name.removeprefix(source)
                target.parent.mkdir(parents=True, exist_ok=True)
                with target.open("wb") as output:
                    shutil.copyfileobj(content, output)


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("prefix", type=Path, nargs="?", metavar="PREFIX")
    parser.add_argument("--arch", default=platform.machine(), help="The architecture, as `uname -m` prints it.")
    parser.add_argument("--channel", help="The URL of a mirror of conda-forge.")
    parser.add_argument("--cache", type=Path, required=True, help="The directory that keeps the downloaded package.")
    options = parser.parse_args()

    if options.arch not in PACKAGES:
        advice = "Put syft on the PATH: see docs/how-to/load-advisories.md#install-syft."
        print(f"syft is left out, because no package is pinned for {options.arch}. {advice}", file=sys.stderr)
        return

    file = download(PACKAGES[options.arch], options.channel or CHANNEL, options.cache)
    if options.prefix:
        unpack(file, options.prefix)


if __name__ == "__main__":
    main()
