"""Images that are built from real packages. Each function returns the paths of an image's layers, lowest first.

The layers are gzip files, which are cached in build/security. Building them needs a Debian host with apt, npm, Go and
Maven, but no privileges.
"""

from __future__ import annotations

import functools
import hashlib
import io
import json
import os
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from collections.abc import Callable, Sequence
from gzip import decompress
from pathlib import Path

CACHE = Path(__file__).parents[2] / "build/security"


def reference_image() -> list[Path]:
    """Debian 11 with the Python and npm packages whose vulnerabilities `osv/expected.json` lists."""
    return [_bullseye(), _reference_application()]


def debian_image() -> list[Path]:
    """Debian 12 with Python packages, and a layer that removes, upgrades and replaces some of them."""
    return [_bookworm(), _old_libraries(), _upgrade()]


def compiled_image() -> list[Path]:
    """A Go binary and Java archives, without an operating system."""
    return [_go_binary(), _java_archives()]


def application_image() -> list[Path]:
    """A Python and npm application, on a database that rpm has written for a few AlmaLinux 9 package versions."""
    return [_rpm_database(), _web_application()]


def spring_boot_image() -> list[Path]:
    """A Spring Boot 2.6.1 web application as one jar. Its spring-beans 5.3.13 has CVE-2022-22965 (Spring4Shell)."""
    return [_spring_boot_application()]


def write_archive(layers: Sequence[Path], path: Path) -> Path:
    """Write an image in the format of `docker save`, which other scanners can read."""
    contents = [decompress(each.read_bytes()) for each in layers]
    digests = [hashlib.sha256(each).hexdigest() for each in contents]
    rootfs = {"type": "layers", "diff_ids": [f"sha256:{each}" for each in digests]}
    history = [{"created_by": each.name} for each in layers]
    config = {"architecture": "amd64", "os": "linux", "config": {}, "rootfs": rootfs, "history": history}
    files = {f"{digest}.tar": content for digest, content in zip(digests, contents, strict=True)}
    manifest = [{"Config": "config.json", "RepoTags": ["test:latest"], "Layers": list(files)}]
    files |= {"config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    with tarfile.open(path, "w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return path


def _layer(fill: Callable[[Path], None]) -> Callable[[], Path]:
    """Turn a function that fills a root directory into one that returns a cached layer."""

    @functools.wraps(fill)
    def cached() -> Path:
        path = CACHE / f"{fill.__name__.strip('_')}.tar.gz"
        if not path.exists():
            CACHE.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=CACHE) as directory:
                (root := Path(directory, "root")).mkdir()
                fill(root)
                _run("tar", "--sort=name", "-I", "gzip -1", "-cf", root.parent / "layer", "-C", root, ".")
                (root.parent / "layer").rename(path)
        return path

    return cached


def _run(*command: str | Path, cwd: Path | None = None, **environment: str) -> str:
    result = subprocess.run(command, cwd=cwd, env=os.environ | environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def _write(path: Path, text: str = "") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def _debian(root: Path, suite: str, *packages: str) -> None:
    """Unpack packages and their dependencies as `debootstrap --foreign` does, and write dpkg's status file."""
    state = root.parent / "apt"
    for name in ("lists/partial", "archives/partial", "empty"):
        (state / name).mkdir(parents=True)
    source = f"deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian {suite} main"
    options = {
        "Dir::Etc::SourceList": _write(state / "sources.list", source),
        "Dir::Etc::SourceParts": state / "empty",
        "Dir::State::status": _write(state / "status"),
        "Dir::State": state,
        "Dir::Cache": state,
    }
    apt = ["apt-get", "-y", *(f"-o{name}={value}" for name, value in options.items())]
    _run(*apt, "update")
    _run(*apt, "install", "--download-only", "--no-install-recommends", *packages)
    status = ""
    for package in sorted(state.glob("archives/*.deb")):
        _run("dpkg-deb", "--extract", package, root)
        status += _run("dpkg-deb", "--field", package).replace("\n", "\nStatus: install ok installed\n", 1) + "\n"
    _write(root / "var/lib/dpkg/status", status)


def _pip(directory: Path, *arguments: str) -> None:
    _run(sys.executable, "-m", "pip", "install", "--no-compile", "--target", directory, *arguments)


def _npm(directory: Path, *packages: str) -> None:
    _write(directory / "package.json", '{"name": "shop", "version": "1.0.0"}')
    _run("npm", "install", "--ignore-scripts", "--no-audit", "--no-package-lock", *packages, cwd=directory)


@_layer
def _bullseye(root: Path) -> None:
    _debian(root, "bullseye", "?priority(required)", "apt")


@_layer
def _reference_application(root: Path) -> None:
    packages = ("django==3.2", "jinja2==2.10", "urllib3==1.24.1", "requests==2.19.1", "sqlparse==0.5.3")
    _pip(root / "app/site-packages", "--no-deps", *packages)
    _npm(root / "app", "lodash@4.17.15")


@_layer
def _bookworm(root: Path) -> None:
    _debian(root, "bookworm", "?priority(required)", "curl", "python3-idna")


@_layer
def _old_libraries(root: Path) -> None:
    _pip(root / "opt/kept", "--no-deps", "urllib3==1.24.1", "pyjwt==1.7.1", "jinja2==2.10")
    _pip(root / "opt/opaque", "--no-deps", "requests==2.19.1")
    _pip(root / "opt/deleted", "--no-deps", "flask==0.12.2")


@_layer
def _upgrade(root: Path) -> None:
    _pip(root / "opt/kept", "--no-deps", "urllib3==1.26.5")
    _pip(root / "opt/opaque", "--no-deps", "requests==2.28.0")
    for name in ("opt/kept/.wh.urllib3-1.24.1.dist-info", "opt/opaque/.wh..wh..opq", "opt/.wh.deleted"):
        _write(root / name)
    with tarfile.open(_bookworm()) as archive:
        status = archive.extractfile("./var/lib/dpkg/status")
        assert status
        text = status.read().decode()
    removed = text.replace("curl\nStatus: install ok installed", "curl\nStatus: deinstall ok config-files")
    _write(root / "var/lib/dpkg/status", removed)
    _write(root / "usr/bin/.wh.curl")


_GO_MODULE = """module example.com/server
go 1.22
require (
    github.com/BurntSushi/toml v1.2.0
    golang.org/x/net v0.7.0
    golang.org/x/text v0.7.0
)
replace golang.org/x/text => golang.org/x/text v0.3.7
"""
_GO_IMPORTS = ("github.com/BurntSushi/toml", "golang.org/x/net/html", "golang.org/x/text/language")


@_layer
def _go_binary(root: Path) -> None:
    source = _write(root.parent / "source/go.mod", _GO_MODULE).parent
    imports = "".join(f'import _ "{each}"\n' for each in _GO_IMPORTS)
    _write(source / "main.go", f"package main\n{imports}func main() {{}}\n")
    build = ("go", "build", "-mod=mod", "-buildvcs=false", "-ldflags=-s -w", "-o", root / "usr/bin/server")
    _run(*build, cwd=source, GOTOOLCHAIN="go1.22.1", CGO_ENABLED="0")


_JARS = (
    "org.apache.logging.log4j:log4j-core:2.14.1",
    "com.fasterxml.jackson.core:jackson-databind:2.9.8",
    "org.apache.commons:commons-text:1.9",
    "org.springframework:spring-core:5.3.17",
)


@_layer
def _java_archives(root: Path) -> None:
    item = "<dependency><groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version></dependency>"
    dependencies = "".join(item.format(*each.split(":")) for each in _JARS)
    project = "<modelVersion>4.0.0</modelVersion><groupId>a</groupId><artifactId>a</artifactId><version>1</version>"
    pom = _write(root.parent / "pom.xml", f"<project>{project}<dependencies>{dependencies}</dependencies></project>")
    _run("mvn", "-q", "-f", pom, "dependency:copy-dependencies", f"-DoutputDirectory={root}/opt/lib")
    with zipfile.ZipFile(root / "opt/shop.war", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("META-INF/MANIFEST.MF", "Manifest-Version: 1.0\n")
        properties = "groupId=com.example\nartifactId=shop\nversion=1.0\n"
        archive.writestr("META-INF/maven/com.example/shop/pom.properties", properties)
        for jar in sorted(root.glob("opt/lib/log4j-*.jar")):
            archive.write(jar, f"WEB-INF/lib/{jar.name}")
            jar.unlink()


_SPRING_BOOT_PROJECT = """
<parent>
  <groupId>org.springframework.boot</groupId><artifactId>spring-boot-starter-parent</artifactId><version>2.6.1</version>
</parent>
<dependencies>
  <dependency><groupId>org.springframework.boot</groupId><artifactId>spring-boot-starter-web</artifactId></dependency>
</dependencies>
<build><plugins>
  <plugin><groupId>org.springframework.boot</groupId><artifactId>spring-boot-maven-plugin</artifactId></plugin>
</plugins></build>
"""
_SPRING_BOOT_CLASS = """package com.example;
@org.springframework.boot.autoconfigure.SpringBootApplication
public class Shop {
    public static void main(String[] args) { org.springframework.boot.SpringApplication.run(Shop.class, args); }
}
"""


def _maven_package(jar: Path, source: Path, project: str, main_class: str) -> None:
    """Build com.example:shop:1.0 in the directory `source`. `project` has the other elements of its POM."""
    name = "<groupId>com.example</groupId><artifactId>shop</artifactId><version>1.0</version>"
    _write(source / "pom.xml", f"<project><modelVersion>4.0.0</modelVersion>{name}{project}</project>")
    _write(source / "src/main/java/com/example/Shop.java", main_class)
    _run("mvn", "--quiet", "--batch-mode", "-Dmaven.test.skip", "package", cwd=source)
    jar.parent.mkdir(parents=True, exist_ok=True)
    (source / "target/shop-1.0.jar").rename(jar)


@_layer
def _spring_boot_application(root: Path) -> None:
    _maven_package(root / "app/shop.jar", root.parent / "source", _SPRING_BOOT_PROJECT, _SPRING_BOOT_CLASS)


_RPM_SPEC = """Name: {}
Version: {}
Release: {}
{}
Summary: A package without files
License: MIT
%description
%files
%package libs
Summary: A subpackage without files
%description libs
%files libs
"""


@_layer
def _rpm_database(root: Path) -> None:
    (tools := root.parent / "tools").mkdir()
    _debian(tools, "bookworm", "rpm")
    libraries = f"{tools}/lib/x86_64-linux-gnu:{tools}/usr/lib/x86_64-linux-gnu"
    loader = (tools / "lib/x86_64-linux-gnu/ld-linux-x86-64.so.2", "--library-path", libraries)
    environment = {"RPM_CONFIGDIR": f"{tools}/usr/lib/rpm", "HOME": str(root.parent)}
    for package in (("openssl", "3.0.7", "24.el9", "Epoch: 1"), ("xz", "5.2.5", "7.el9", "")):
        spec = _write(root.parent / "package.spec", _RPM_SPEC.format(*package))
        _run(*loader, tools / "usr/bin/rpmbuild", "-bb", "--nodeps", spec, cwd=None, **environment)
    install = ("--install", "--justdb", "--nodeps", "--noplugins", "--dbpath", root / "var/lib/rpm")
    _run(*loader, tools / "usr/bin/rpm", *install, *root.parent.glob("rpmbuild/RPMS/*/*.rpm"), cwd=None, **environment)
    _write(root / "etc/os-release", 'NAME="AlmaLinux"\nID="almalinux"\nVERSION_ID="9.3"\n')


@_layer
def _web_application(root: Path) -> None:
    packages = ("flask==2.0.1", "werkzeug==2.0.1", "requests==2.25.1", "ruamel.yaml==0.17.21", "setuptools==65.5.0")
    _pip(root / "srv/site-packages", *packages)
    _npm(
        root / "srv", "express@4.17.1", "lodash@4.17.20", "formidable@2.1.2", "@babel/parser@7.20.0", "JSONStream@1.3.5"
    )
