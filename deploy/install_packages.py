"""Installs lock files into the environment of the Python that runs it: `install_packages.py LOCK_FILE...`.

The script installs uv with pip, and the locked packages with uv, which is several times faster. uv gets pip's settings
for indexes, certificates and proxies. If uv cannot be installed or fails, pip installs the packages. Both check hashes.

uv compiles no bytecode. A node imports only a small part of the packages, and compiles that part in less time.

The script imports only the standard library, because the environment may be new.
"""

import ast
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

UV_LOCK_FILE = Path(__file__).parents[1] / "requirements-uv.lock"
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")
PIP_SECTIONS = ("global", "install", ":env:")  # A later section overrides an earlier one.
PIP_TRUE_VALUES = ("1", "true", "yes", "on", "y", "t")


def read_pip_settings() -> dict[str, str]:
    """Return the settings of `pip install` from its configuration files and variables, by names such as "index-url"."""
    listing = subprocess.check_output([*PIP, "config", "list"], text=True)

    settings = {}
    for section in PIP_SECTIONS:
        for line in listing.splitlines():
            key, _, quoted_value = line.partition("=")
            if key.startswith(f"{section}."):
                settings[key.removeprefix(f"{section}.")] = ast.literal_eval(quoted_value)
    return settings


def uv_variables(settings: Mapping[str, str]) -> dict[str, str]:
    """Translate pip's settings into environment variables for uv. Unlike arguments, other users cannot read those."""
    certificates = os.path.expanduser(settings.get("cert", ""))
    proxy = settings.get("proxy", "")
    variables = {
        "UV_INDEX_URL": settings.get("index-url", ""),
        "UV_EXTRA_INDEX_URL": " ".join(settings.get("extra-index-url", "").split()),
        "UV_INDEX_STRATEGY": "unsafe-best-match",  # Search every index, as pip does. The hashes make that safe.
        "UV_FIND_LINKS": ",".join(settings.get("find-links", "").split()),
        "UV_INSECURE_HOST": " ".join(settings.get("trusted-host", "").split()),
        "UV_SYSTEM_CERTS": "1",
        "SSL_CERT_DIR" if os.path.isdir(certificates) else "SSL_CERT_FILE": certificates,
        "SSL_CLIENT_CERT": os.path.expanduser(settings.get("client-cert", "")),
        "HTTP_PROXY": proxy,
        "HTTPS_PROXY": proxy,
    }
    return {name: value for name, value in variables.items() if value}


def install_with_uv(requirements: Sequence[str]) -> None:
    """Install uv, and then the requirements, which are arguments of `pip install`.

    Raises:
        CalledProcessError: one of the steps failed, and has printed the reason.
    """
    uv_requirements = ["--only-binary=:all:", "--require-hashes", f"--requirement={UV_LOCK_FILE}"]
    subprocess.run([*PIP, "install", "--quiet", *uv_requirements], check=True)

    settings = read_pip_settings()
    command = [sys.executable, "-m", "uv", "pip", "install", "--no-config", f"--python={sys.executable}", *requirements]
    if settings.get("no-index", "").lower() in PIP_TRUE_VALUES:
        command.append("--no-index")
    subprocess.run(command, env=os.environ | uv_variables(settings), check=True)


def install(lock_files: Sequence[str]) -> int:
    """Install the lock files with uv, or else with pip, and return the exit status."""
    requirements = ["--require-hashes", *(f"--requirement={file}" for file in lock_files)]

    print(f"Installing {', '.join(lock_files)} with uv.", flush=True)
    try:
        install_with_uv(requirements)
    except subprocess.CalledProcessError:
        print("The installation with uv failed. Installing with pip, which can take a few minutes.", flush=True)
        return subprocess.run([*PIP, "install", *requirements], check=False).returncode
    return 0


if __name__ == "__main__":
    sys.exit(install(sys.argv[1:]))
