"""One run of the syft that Meridian ships. tests/security has the tests with real packages."""

from pathlib import Path

import pytest

from tests.clients.workspace import find_program
from tests.support.security.catalog import catalog
from tests.support.security.layers import Files, jar, layer

pytestmark = pytest.mark.slow


def test_syft_ignores_configuration_in_the_layer_and_knows_spring(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(Path(find_program("syft")).parent))
    library = jar({"META-INF/MANIFEST.MF": "Bundle-SymbolicName: com.acme.tools\n", "A.class": ""})
    files: Files = {"spring-beans-5.3.13.jar": library, "tools-1.0.jar": library}
    files["opt/jdk/release"] = 'IMPLEMENTOR="Eclipse Adoptium"\nJAVA_VERSION="17.0.9"\n'
    for path in (".syft.yaml", ".syft/config.yaml", ".config/syft/config.yaml", "../configuration.json"):
        files[path] = '{"exclude": ["**/*"]}'

    inventory = catalog(layer(files), use_syft=True)
    assert inventory.packages == (
        "pkg:generic/oracle/openjdk@17.0.9",
        "pkg:maven/com.acme.tools/tools@1.0",
        "pkg:maven/org.springframework/spring-beans@5.3.13",
    )
    assert [sentence.split()[3] for sentence in inventory.not_covered] == ["/tools-1.0.jar"]
