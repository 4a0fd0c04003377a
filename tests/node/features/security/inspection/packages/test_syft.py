"""The use of syft's reports. A script stands in for syft, and prints shortened output of syft 1.44."""

from __future__ import annotations

import json
import os
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from node.features.security.inspection.packages import syft
from node.features.security.inspection.sandbox import InspectionFailed
from tests.support.security.catalog import catalog
from tests.support.security.layers import Files, debian_system, jar, layer, link

Artifact = dict[str, Any]
Install = Callable[..., None]


def artifact(path: str, purl: str, kind: str, **fields: Any) -> Artifact:
    name, _, version = purl.rpartition("/")[2].partition("@")
    locations = [{"path": f"/{path}", "annotations": {"evidence": "primary"}}]
    common = {"name": name, "version": version, "type": kind, "purl": purl, "foundBy": f"{kind}-cataloger"}
    return common | {"locations": locations} | fields


def nested_jar(purl: str, path: str) -> Artifact:
    return artifact(path.partition(":")[0], purl, "java-archive", metadata={"virtualPath": f"/{path}"})


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Install:
    """Return a function that sets syft's artifacts for a layer and for the empty jars. `seen` lists syft's files."""

    def write(*artifacts: Artifact, jars: tuple[Artifact, ...] = ()) -> None:
        for source, found in {"root": artifacts, "jars": jars}.items():
            report = {"artifacts": found, "descriptor": {"version": "1.44.0"}}
            (tmp_path / f"dir:{source}").write_text(json.dumps(report))

    listing = f"find root ! -type d -printf '%y %n %P\\n' >{tmp_path}/seen"
    (tmp_path / "syft").write_text(f"#!/bin/sh\n{listing}\ncat {tmp_path}/$2")
    (tmp_path / "syft").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.defpath}")
    return write


def test_packages_replace_the_sentences_about_their_files(install: Install) -> None:
    gem = "gems/specifications/rack.gemspec"
    composer = "app/vendor/composer/installed.json"
    launcher = artifact("t64.exe", "", "binary")
    install(artifact(gem, "pkg:gem/rack@2.0.1", "gem"), artifact(composer, "pkg:composer/a/b@1", "php"), launcher)
    content = layer(dict.fromkeys([gem, composer, "app/composer.lock", "Cargo.lock", "t64.exe"], "a"))

    inventory = catalog(content, use_syft=True)
    assert inventory.packages == ("pkg:composer/a/b@1", "pkg:gem/rack@2.0.1")
    assert inventory.not_covered == ("Rust crates are not cataloged.",)
    assert inventory.engine.endswith("syft 1.44.0")
    assert not catalog(content).packages


@pytest.mark.usefixtures("install")
def test_a_failing_or_missing_syft_fails_the_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(InspectionFailed, match="syft failed with status 1"):
        catalog(layer({"a": "a"}), use_syft=True)

    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(InspectionFailed, match="not on the PATH"):
        catalog(layer({}), use_syft=True)


@pytest.mark.usefixtures("install")
def test_a_killed_syft_is_a_temporary_failure(tmp_path: Path) -> None:
    (tmp_path / "syft").write_text("#!/bin/sh\nkill -9 $$")
    with pytest.raises(OSError, match="syft was killed"):
        catalog(layer({"a": "a"}), use_syft=True)


def test_only_a_jar_with_a_guessed_group_is_not_covered(install: Install) -> None:
    known = nested_jar("pkg:maven/junit/junit@4.12", "app.jar:junit-4.12.jar")
    guessed = nested_jar("pkg:maven/com.acme.tools/tools@1", "app.jar:tools-1.jar")
    answers = (known, nested_jar("pkg:maven/org.unknown/tools@1.0", "tools-1.0.jar"))
    install(known, guessed, nested_jar("pkg:maven/flow/flow@1", "flow.nar"), jars=answers)
    classes = jar({"A.class": ""})
    content = layer({"app.jar": jar({"junit-4.12.jar": classes, "tools-1.jar": classes}), "flow.nar": classes})

    inventory = catalog(content, use_syft=True)
    assert len(inventory.packages) == 3
    assert [sentence.split()[3] for sentence in inventory.not_covered] == ["/app.jar:tools-1.jar", "/flow.nar"]


def test_a_library_with_only_the_poms_of_its_dependencies_is_not_taken_for_a_shaded_one(install: Install) -> None:
    driver = nested_jar("pkg:maven/org.postgresql/postgresql@42.2.5", "driver.jar")
    install(driver, jars=(driver,))
    files = {"META-INF/maven/a/b/pom.properties": "groupId=a\nartifactId=b\nversion=1", "org/postgresql/A.class": ""}
    assert not catalog(layer({"driver.jar": jar(files)}), use_syft=True).not_covered


@pytest.mark.parametrize(("upper", "is_listed"), [({}, False), ({"usr/bin/bash": "another build"}, True)])
def test_a_program_is_listed_unless_a_package_owns_it(install: Install, upper: Files, *, is_listed: bool) -> None:
    install(artifact("usr/bin/bash", "pkg:generic/bash@5.2.15", "binary"))
    system = debian_system(12, {"bash": "5.2.15-2"}) | {"var/lib/dpkg/info/bash.list": "/bin/bash", "usr/bin/bash": "a"}
    inventory = catalog(layer(system), layer(upper), use_syft=True)
    assert ("pkg:generic/bash@5.2.15" in inventory.packages) == is_listed


@pytest.mark.parametrize(("owner", "is_listed"), [("xz-utils", False), ("agent", True)])
def test_a_program_in_a_package_of_uncertain_origin(install: Install, owner: str, *, is_listed: bool) -> None:
    install(artifact("usr/bin/xz", "pkg:generic/xz@5.4.1", "binary"))
    files = debian_system(12, {}) | {f"var/lib/dpkg/info/{owner}.list": "/usr/bin/xz", "usr/bin/xz": "a"}
    files["var/lib/dpkg/status"] = f"Package: {owner}\nVersion: 5.4.1-1\nMaintainer: A Person <a@example.com>\n"
    assert ("pkg:generic/xz@5.4.1" in catalog(layer(files), use_syft=True).packages) == is_listed


def test_a_berkeley_database_gives_all_qualifiers(install: Install) -> None:
    path = "usr/lib/node_modules/npm/package.json"
    metadata = {"epoch": 1, "architecture": "x86_64", "sourceRpm": "nodejs-20.1-1.el8.src.rpm"}
    metadata |= {"vendor": "Red Hat, Inc.", "modularityLabel": "nodejs:20:809:a75", "files": [{"path": f"/{path}"}]}
    fields = {"name": "npm", "version": "1:10.2-1.el8", "metadataType": "rpm-db-entry", "metadata": metadata}
    databases = ("var/lib/rpm/Packages", "mnt/var/lib/rpm/Packages")
    install(*(artifact(database, "", "rpm", **fields) for database in databases))
    upper = dict.fromkeys(databases, "a") | {path: '{"name": "npm", "version": "10.2.0"}'}

    inventory = catalog(layer({"etc/os-release": "ID=rhel\nVERSION_ID=8.9"}), layer(upper), use_syft=True)
    assert inventory.packages == (
        "pkg:npm/npm@10.2.0?distro=rhel-8.9&owner=rpm%2Fnpm&rpmmod=nodejs%3A20&upstream=nodejs",
        "pkg:rpm/redhat/npm@10.2-1.el8?arch=x86_64&distro=rhel-8.9&epoch=1&rpmmod=nodejs%3A20&upstream=nodejs%4020.1-1.el8",
    )
    assert len(inventory.not_covered) == 1  # The nested database.


def test_syft_gets_only_copies_of_regular_files(install: Install, tmp_path: Path) -> None:
    install(artifact("bin/busybox", "pkg:generic/busybox@1.36.1", "binary"))
    links = {
        "bin/busybox": link("bin/[", tarfile.LNKTYPE),
        "out": link(str(tmp_path)),
        "dev": link("", tarfile.CHRTYPE),
    }
    content = layer({"bin/[": "a", **links, "out/escaped": "a", "a": "first", "./a": "second", "n" * 300: "a"})

    inventory = catalog(content, use_syft=True)
    seen = sorted((tmp_path / "seen").read_text().splitlines())
    assert seen == ["f 1 .wh.6/a", "f 1 a", "f 1 bin/[", "f 1 bin/busybox", "f 1 out/escaped"]
    assert not (tmp_path / "escaped").exists()
    assert inventory.packages == ("pkg:generic/busybox@1.36.1",)
    assert [sentence.endswith("is too long for syft.") for sentence in inventory.not_covered] == [True]


def test_directories_are_limited(install: Install, monkeypatch: pytest.MonkeyPatch) -> None:
    install()
    monkeypatch.setattr(syft, "MAX_DIRECTORIES", 3)
    with pytest.raises(InspectionFailed, match="more than 3 directories"):
        catalog(layer({"a": "a", "a/b/c/d": "a"}), use_syft=True)


@pytest.mark.parametrize(
    ("directory", "is_private", "qualifiers"),
    [
        ("node_modules/resolve/test/resolver/multirepo", True, "?private=true"),
        ("node_modules/next/dist/compiled/a", False, ""),
        ("node_modules/b/node_modules/@scope/a", True, ""),
        ("srv/my/app", True, ""),
    ],
)
def test_a_private_part_of_an_npm_package(install: Install, directory: str, qualifiers: str, is_private: bool) -> None:
    path = f"{directory}/package.json"
    install(artifact(path, "pkg:npm/a@0.0.0", "npm", metadata={"private": is_private}))
    assert catalog(layer({path: "{}"}), use_syft=True).packages == (f"pkg:npm/a@0.0.0{qualifiers}",)


@pytest.mark.usefixtures("install")
def test_what_syft_unpacks_counts_against_the_limit(tmp_path: Path) -> None:
    (tmp_path / "syft").write_text("#!/bin/sh\nhead -c 200000 /dev/zero >$TMPDIR/a.jar\nexec tail -f /dev/null")
    with pytest.raises(InspectionFailed, match="decompression bomb"):
        catalog(layer({"bomb.sar": "a"}), use_syft=True, max_unpacked_bytes=100_000)
