"""The packages that are found in layers, and how layers hide each other's files."""

from __future__ import annotations

import gzip
import io
import json
import tarfile
import zipfile

import msgspec
import pytest
import zstandard

from consensus.state.commands.scans import PackageUrl
from node.features.security.inspection.packages import archive, formats, package
from node.features.security.inspection.packages.sbom import read_sbom
from node.features.security.inspection.sandbox import InspectionFailed
from tests.support.security.catalog import catalog
from tests.support.security.layers import (
    Files,
    debian_system,
    go_binary,
    jar,
    layer,
    link,
    npm_package,
    python_package,
    rpm_database,
)

DJANGO, DJANGO_URL = python_package("Django", "3.2"), "pkg:pypi/django@3.2"
LODASH, LODASH_URL = npm_package("lodash", "4.17.15"), "pkg:npm/lodash@4.17.15"
POM = {
    "META-INF/maven/org.acme/core/pom.properties": "#A comment\r\ngroupId=org.acme\r\nartifactId=core\r\nversion=1.2"
}
GEM = "usr/lib/ruby/gems/specifications/rack-2.0.1.gemspec"
STATUS = """Package: libc6
Status: install ok installed
Architecture: amd64
Source: glibc
Version: 2.31-13+deb11u5
Description: A library
 Version: 9

Package: bsdutils
Status: hold ok installed
Source: util-linux (2.36.1-8)
Version: 1:2.36.1-8

Package: removed
Status: deinstall ok config-files
Version: 1
"""


def test_every_compression_gives_the_same_inventory() -> None:
    plain = layer(DJANGO | LODASH, "none")
    halves = (plain[:700], plain[700:])
    skippable_frame = b"\x50\x2a\x4d\x18\x01\0\0\0x"
    forms = (b"".join(map(gzip.compress, halves)), skippable_frame + b"".join(map(zstandard.compress, halves)))
    assert catalog(plain).packages == (LODASH_URL, DJANGO_URL)
    assert all(catalog(each) == catalog(plain) for each in (*forms, plain.rstrip(b"\0")))


def test_dpkg_lists_installed_packages_with_their_sources() -> None:
    distroless = {
        "var/lib/dpkg/status.d/tzdata": "Package: tzdata\nVersion: 1",
        "var/lib/dpkg/status.d/a.md5sums": "0 a",
    }
    release = layer(
        {"etc/os-release": link("../usr/lib/os-release"), "usr/lib/os-release": 'VERSION_ID="11"\nID=debian\n'}
    )
    inventory = catalog(release, layer({"./var/lib/dpkg/status": STATUS} | distroless))
    assert inventory.packages == (
        "pkg:deb/debian/bsdutils@1%3A2.36.1-8?distro=debian-11&upstream=util-linux%402.36.1-8",
        "pkg:deb/debian/libc6@2.31-13%2Bdeb11u5?arch=amd64&distro=debian-11&upstream=glibc",
        "pkg:deb/debian/tzdata@1?distro=debian-11",
    )
    assert (inventory.os, inventory.not_covered) == ("debian-11", ())


def test_apk() -> None:
    installed = "P:libssl3\nV:3.1.4-r0\nA:x86_64\no:openssl\nF:lib\nR:a\n\nP:musl\nV:1.2-r2\no:musl\n"
    inventory = catalog(layer({"etc/os-release": "ID=alpine\nVERSION_ID=3.18.4", "lib/apk/db/installed": installed}))
    assert inventory.packages == (
        "pkg:apk/alpine/libssl3@3.1.4-r0?arch=x86_64&distro=alpine-3.18.4&upstream=openssl",
        "pkg:apk/alpine/musl@1.2-r2?distro=alpine-3.18.4",
    )


def test_rpm() -> None:
    tags = {1000: b"xz-libs", 1001: b"5.2", 1002: b"7.el9", 1003: b"\0\0\0\1", 1044: b"xz-5.2-7.el9.src.rpm"}
    database = rpm_database(tags, {1000: b"gpg-pubkey"})
    files: Files = {"etc/os-release": "ID=rhel\nVERSION_ID=9.3", "var/lib/rpm/rpmdb.sqlite": database}
    inventory = catalog(layer(files | {"var/lib/rpm/rpmdb.sqlite-wal": b""}))
    assert inventory.packages == ("pkg:rpm/redhat/xz-libs@5.2-7.el9?distro=rhel-9.3&epoch=1&upstream=xz",)
    assert not inventory.not_covered
    with pytest.raises(InspectionFailed, match=r"rpm database .* is malformed"):
        catalog(layer({"var/lib/rpm/rpmdb.sqlite": rpm_database({1000: b"no-version"})}))


def test_names_are_normalized_as_their_ecosystem_requires() -> None:
    files = npm_package("@babel/core", "7.0.0") | npm_package("JSONStream", "1") | python_package("A_b.c", "1+x")
    files |= {"site/six-1.egg-info": "Name: six\nVersion: 1", "site/é.egg-info/PKG-INFO": "Name: é ?\nVersion: 2"}
    assert msgspec.convert(catalog(layer(files)).packages, list[PackageUrl]) == [
        "pkg:npm/%40babel/core@7.0.0",
        "pkg:npm/JSONStream@1",
        "pkg:pypi/%C3%A9%20%3F@2",
        "pkg:pypi/a-b-c@1%2Bx",
        "pkg:pypi/six@1",
    ]


@pytest.mark.parametrize("offset", [64, archive.CHUNK_BYTES])
def test_go_modules(offset: int) -> None:
    modules = (
        "mod\ta.io/main\t(devel)\t\ndep\ta.io/Plain\tv1.0.0\th1:x\ndep\ta.io/old\tv1.0.0\n=>\ta.io/fork\tv2.0.0\th1:y\n"
    )
    modules += "\ndep\ta.io/local\tv0.0.0\n=>\t../local\t(devel)\t\n"
    urls = catalog(layer({"server": go_binary(modules, offset=offset)})).packages
    names = ["a.io/Plain@v1.0.0", "a.io/fork@v2.0.0", "a.io/local", "stdlib@1.22.1"]
    assert [each.removeprefix("pkg:golang/") for each in urls] == names


def test_nested_jars() -> None:
    inventory = catalog(layer({"a.WAR": jar({"WEB-INF/lib/core.jar": jar(POM | {"A.class": ""})})}))
    assert (inventory.packages, inventory.not_covered) == (("pkg:maven/org.acme/core@1.2",), ())


@pytest.mark.parametrize(
    ("files", "is_covered"),
    [
        (POM | {"org/springframework/beans/BeanWrapper.class": ""}, False),
        (POM | {"org/springframework/data/Page.class": "", "com/google/common/A.class": ""}, True),
        ({"org/springframework/boot/loader/A.class": "", "BOOT-INF/classes/A.class": "", "b.jar": jar(POM)}, True),
    ],
)
def test_a_shaded_library_without_a_pom_is_not_covered(files: Files, *, is_covered: bool) -> None:
    sentence = "The Java archive /a.jar has classes of org.springframework, whose version is unknown."
    assert catalog(layer({"a.jar": jar(files)})).not_covered == (() if is_covered else (sentence,))


@pytest.mark.parametrize(
    ("files", "sentence"),
    [
        ({"a.jar": jar({"A.class": ""})}, "/a.jar cannot be identified"),
        ({"a.jar": jar({"BOOT-INF/classes/A.class": "", "b/B.class": ""})}, "/a.jar cannot be identified"),
        ({"a.jar": jar({"b.jar": "broken"})}, "/a.jar:b.jar is damaged"),
        ({"a.jar": jar(POM, zipfile.ZIP_BZIP2)}, "/a.jar is damaged"),
        ({"node_modules/a/package.json": "{"}, "/node_modules/a/package.json is malformed"),
        ({"a.dist-info/METADATA": b"\xff"}, "/a.dist-info/METADATA is malformed"),
        ({"old": go_binary(flags=0)}, "older than Go 1.18"),
        ({GEM: "a", GEM.replace("rack", "rake"): "b"}, "Ruby gems are not cataloged."),
        ({"var/lib/rpm/Packages": "a"}, "Berkeley DB"),
        ({"nix/store/abc-bash": link("", tarfile.DIRTYPE)}, "Nix packages"),
        ({"testdata/var/lib/dpkg/status": "broken"}, "nested root file system"),
        ({"etc/os-release": "ID=debian"}, "no readable database"),
        ({"blob": "?", "node_modules/a/package.json": link("blob", tarfile.LNKTYPE)}, "is a link to a file"),
        (npm_package("a", "1" * 600), "more than 504 characters"),
    ],
)
def test_content_that_cannot_be_read_is_not_covered(files: Files, sentence: str) -> None:
    inventory = catalog(layer(files | DJANGO))
    assert inventory.packages == (DJANGO_URL,)
    assert [sentence in each for each in inventory.not_covered] == [True]


@pytest.mark.parametrize("content", [layer({"hello": "world"}), layer({}), gzip.compress(b"", mtime=0)])
def test_an_image_without_packages_is_not_covered(content: bytes) -> None:
    assert catalog(content).not_covered == ("No packages were found in the image.",)


def test_sentences_are_limited_and_ecosystems_come_first() -> None:
    sentences = catalog(layer({f"{number}.jar": "broken" for number in range(30)} | {GEM: "a"})).not_covered
    assert (len(sentences), sentences[0]) == (20, "Ruby gems are not cataloged.")
    assert sentences[-1] == "12 more files could not be cataloged."


@pytest.mark.parametrize("limit", ["MAX_PACKAGES", "MAX_TOTAL_URL_BYTES"])
def test_too_many_packages_fail(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(package, limit, 1)
    with pytest.raises(InspectionFailed, match="there are over"):
        catalog(layer(DJANGO | LODASH))


@pytest.mark.parametrize(
    ("upper", "is_hidden"),
    [
        ({"app/node_modules/lodash/.wh.package.json": ""}, True),
        ({".wh.app": ""}, True),
        ({"app/.wh..wh..opq": ""}, True),
        ({".wh..wh..opq": ""}, False),  # overlayfs ignores that the root is opaque.
        ({"app/node_modules": link("/elsewhere")}, True),
        ({"app/node_modules/lodash/package.json": "{}"}, True),
        ({"app/node_modules/lodash/package.json": link("", tarfile.DIRTYPE)}, True),
        ({"app/node_modules": link("", tarfile.DIRTYPE)}, False),
        ({".wh.ap": "", "app/node_modules/lodash/.wh.package": "", ".": ""}, False),
        (LODASH | {"app/.wh..wh..opq": ""}, False),
    ],
)
def test_upper_layers_hide_files(upper: Files, *, is_hidden: bool) -> None:
    assert catalog(layer(LODASH), layer(upper)).packages == (() if is_hidden else (LODASH_URL,))


def test_a_database_or_a_binary_is_replaced() -> None:
    lower = layer(debian_system(11, {"a": "1", "b": "1"}) | {"bin/tool": go_binary()})
    upper = layer(debian_system(12, {"a": "2"}) | {"bin/tool": "#!/bin/sh"})
    assert catalog(lower, upper).packages == ("pkg:deb/debian/a@2?arch=amd64&distro=debian-12",)


def test_a_hard_link_keeps_a_binary_whose_first_name_is_deleted() -> None:
    lower = layer({"a": go_binary(), "b": link("./a", tarfile.LNKTYPE)})
    assert catalog(lower, layer({".wh.a": ""})).packages == ("pkg:golang/stdlib@1.22.1",)


def test_the_sbom_is_deterministic_and_can_be_read_back() -> None:
    content = layer(debian_system(11, {}) | {"var/lib/dpkg/status": STATUS} | LODASH)
    inventory = catalog(content)
    assert inventory.sbom == catalog(content).sbom
    assert read_sbom("", io.BytesIO(inventory.sbom)).packages == inventory.packages
    *_, lodash, system = json.loads(inventory.sbom)["components"]
    assert (system["type"], system["name"], system["version"]) == ("operating-system", "debian", "11")
    assert lodash["licenses"] == [{"license": {"name": "MIT"}}]
    assert lodash["evidence"] == {"occurrences": [{"location": "/app/node_modules/lodash/package.json"}]}


def test_the_version_of_a_source_rpm_is_kept_if_it_differs() -> None:
    assert package.rpm_source("perl-5.32-2.el9.src.rpm", "1.30-2.el9") == "perl@5.32-2.el9"
    assert package.rpm_source("perl-5.32-2.el9.src.rpm", "4:5.32-2.el9") == "perl"


def test_only_the_main_module_of_an_untagged_go_build_is_marked() -> None:
    modules = formats._go_modules("mod\tx.org/a\tv0.0.0-2025-abc\t\ndep\tx.org/b\tv0.0.0-2020-abc\th1:\n")
    main, dependency = (module.url() for module in modules)
    assert (main, dependency) == ("pkg:golang/x.org/a@v0.0.0-2025-abc?main=true", "pkg:golang/x.org/b@v0.0.0-2020-abc")
    assert package.standard_url(main) == "pkg:golang/x.org/a@v0.0.0-2025-abc"


@pytest.mark.parametrize(
    ("path", "member", "is_covered"),
    [
        ("opt/java/openjdk/lib/jrt-fs.jar", "jdk/internal/jrtfs/JrtPath.class", True),
        ("opt/java/openjdk/jre/lib/ext/sunec.jar", "sun/security/ec/SunEC.class", True),
        ("opt/java/openjdk/jre/lib/ext/mail.jar", "com/sun/mail/Store.class", False),
        ("app/lib/tools.jar", "org/acme/Main.class", False),
    ],
)
def test_the_jars_of_a_java_runtime_need_no_pom(path: str, member: str, *, is_covered: bool) -> None:
    inventory = catalog(layer(debian_system(12, {"bash": "5"}) | {path: jar({member: ""})}))
    assert (not inventory.not_covered) == is_covered
