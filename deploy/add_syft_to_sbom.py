"""Adds syft and its Go modules to a CycloneDX file: `python -m deploy.add_syft_to_sbom PROGRAM SBOM`.

Neither Go nor syft recognizes conda-forge's build of syft as a Go program, although it has the list of its modules.
"""

import json
import re
import sys
from pathlib import Path

from packageurl import PackageURL

from deploy.install_syft import VERSION

# A dependency in the format of `go version -m`. If another module replaces it, the groups describe that one.
_DEPENDENCY = re.compile(rb"\ndep\t(?:[^\n]*\n=>\t)?(\S+)\t(v\S+)")


def add_syft(program: Path, sbom: Path) -> None:
    """Add the modules that the SBOM lacks. Exit if the program lists none."""
    modules = {name.decode(): version.decode() for name, version in _DEPENDENCY.findall(program.read_bytes())}
    if not modules:
        sys.exit(f"{program} does not list its Go modules")
    modules["github.com/anchore/syft"] = f"v{VERSION}"

    document = json.loads(sbom.read_bytes())
    components = document["components"]
    listed = {component.get("purl") for component in components}
    for module, version in sorted(modules.items()):
        namespace, _, name = module.rpartition("/")
        url = PackageURL("golang", namespace, name, version).to_string()
        if url not in listed:
            components.append({"bom-ref": url, "type": "library", "name": module, "version": version, "purl": url})
    sbom.write_text(json.dumps(document))


if __name__ == "__main__":
    add_syft(Path(sys.argv[1]), Path(sys.argv[2]))
