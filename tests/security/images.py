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
import shutil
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
    return [_debian_11(), _reference_application()]


def debian_image() -> list[Path]:
    """Debian 12 with Python packages, and a layer that removes, upgrades and replaces some of them."""
    return [_debian_12(), _old_libraries(), _upgrades()]


def compiled_image() -> list[Path]:
    """A Go binary and Java archives, without an operating system."""
    return [_go_binary(), _java_archives()]


def application_image() -> list[Path]:
    """A Python and npm application, on a database that rpm has written for a few AlmaLinux 9 package versions."""
    return [_rpm_database(), _web_application()]


def spring_boot_image() -> list[Path]:
    """A Spring Boot 2.6.1 web application as one jar. Its spring-beans 5.3.13 has CVE-2022-22965 (Spring4Shell)."""
    return [_spring_boot_application()]


def layered_spring_boot_image() -> list[Path]:
    """Debian 12 with the same application, unpacked as Spring's guide to container images recommends."""
    return [_debian_12(), _unpacked_spring_boot_application()]


def shaded_image() -> list[Path]:
    """A jar into which Maven has merged the classes of its dependencies, of which only some have a pom.properties."""
    return [_shaded_application()]


def debian_libraries_image() -> list[Path]:
    """Debian 12 with Debian's own builds of Python, npm, Java and Go software, and the kernel headers."""
    return [_debian_12(), _debian_libraries()]


def virtual_environment_image() -> list[Path]:
    """The same, with a virtual environment that has other versions of Debian's Python packages."""
    return [*debian_libraries_image(), _virtual_environment()]


def modified_debian_image() -> list[Path]:
    """The same libraries, after one package has been purged and the files of others have been overwritten."""
    return [*debian_libraries_image(), _modified_libraries()]


def distroless_image() -> list[Path]:
    """A few Debian 12 packages in the layout of the distroless images, and two Go binaries."""
    return [_distroless(), _go_binary(), _installed_go_binary()]


def node_image() -> list[Path]:
    """Debian 11 with npm and Yarn where the official `node` image has them, and an application with a lock file."""
    return [_debian_11(), _node_tools(), _node_application()]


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


def _read(layer: Path, name: str) -> bytes:
    with tarfile.open(layer) as archive:
        for entry in archive:
            if entry.name == f"./{name}" and (file := archive.extractfile(entry)):
                return file.read()
    raise FileNotFoundError(name)


def _delete(path: Path) -> None:
    """Write the whiteout that deletes `path` from the lower layers."""
    _write(path.with_name(f".wh.{path.name}"))


_DPKG_STATUS = "var/lib/dpkg/status"
_MERGED_DIRECTORIES = ("bin", "lib", "lib64", "sbin")


def _download_debs(state: Path, suite: str, command: Sequence[str], status: str = "") -> list[Path]:
    """Run an apt-get command that downloads packages, for a system with the given dpkg status file."""
    for name in ("lists/partial", "archives/partial", "empty"):
        (state / name).mkdir(parents=True)
    source = f"deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian {suite} main"
    options = {
        "Dir::Etc::SourceList": _write(state / "sources.list", source),
        "Dir::Etc::SourceParts": state / "empty",
        "Dir::State::status": _write(state / "status", status),
        "Dir::State": state,
        "Dir::Cache": state,
    }
    apt = ["apt-get", "-y", *(f"-o{name}={value}" for name, value in options.items())]
    _run(*apt, "update")
    _run(*apt, *command, cwd=state / "archives")
    return sorted(state.glob("archives/*.deb"))


def _unpack_deb(package: Path, root: Path) -> str:
    """Unpack a package and write its files in dpkg's `info` directory. Return its paragraph of the status file."""
    extract = 'dpkg-deb --fsys-tarfile "$0" | tar -xv --keep-directory-symlink --quoting-style=literal -C "$1"'
    entries = _run("bash", "-o", "pipefail", "-c", extract, package, root).splitlines()
    paths = [entry.removeprefix(".").rstrip("/") or "/." for entry in entries]

    control = package.with_suffix(".control")
    _run("dpkg-deb", "--control", package, control)
    paragraph = (control / "control").read_text()
    (control / "control").unlink()
    _write(control / "list", "\n".join(paths) + "\n")

    name, _, architecture = package.stem.split("_")
    if "\nMulti-Arch: same\n" in paragraph:
        name += f":{architecture}"
    info = root / "var/lib/dpkg/info"
    info.mkdir(parents=True, exist_ok=True)
    for file in control.iterdir():
        file.rename(info / f"{name}.{file.name}")
    return paragraph.replace("\n", "\nStatus: install ok installed\n", 1) + "\n"


def _debian(root: Path, suite: str, *packages: str, base: Path | None = None) -> None:
    """Install packages and their dependencies over the layer `base`, without running their scripts.

    As in Debian's own images, /bin and /lib are links into /usr from Debian 12 on.
    """
    links = [] if suite == "bullseye" else [root / name for name in _MERGED_DIRECTORIES]
    for link in links:
        (root / "usr" / link.name).mkdir(parents=True)
        link.symlink_to(f"usr/{link.name}")

    status = _read(base, _DPKG_STATUS).decode() if base else ""
    command = ("install", "--download-only", "--no-install-recommends", *packages)
    for package in _download_debs(root.parent / "apt", suite, command, status):
        status += _unpack_deb(package, root)
    _write(root / _DPKG_STATUS, status)

    if base:
        for link in links:
            link.unlink()


def _pip(directory: Path, *arguments: str) -> None:
    _run(sys.executable, "-m", "pip", "install", "--no-compile", "--target", directory, *arguments)


def _npm(directory: Path, *packages: str) -> None:
    _write(directory / "package.json", '{"name": "shop", "version": "1.0.0"}')
    _run("npm", "install", "--ignore-scripts", "--no-audit", "--no-package-lock", *packages, cwd=directory)


@_layer
def _debian_11(root: Path) -> None:
    _debian(root, "bullseye", "?priority(required)", "apt")


@_layer
def _reference_application(root: Path) -> None:
    packages = ("django==3.2", "jinja2==2.10", "urllib3==1.24.1", "requests==2.19.1", "sqlparse==0.5.3")
    _pip(root / "app/site-packages", "--no-deps", *packages)
    _npm(root / "app", "lodash@4.17.15")


@_layer
def _debian_12(root: Path) -> None:
    _debian(root, "bookworm", "?priority(required)", "curl", "python3-idna")


@_layer
def _old_libraries(root: Path) -> None:
    _pip(root / "opt/kept", "--no-deps", "urllib3==1.24.1", "pyjwt==1.7.1", "jinja2==2.10")
    _pip(root / "opt/opaque", "--no-deps", "requests==2.19.1")
    _pip(root / "opt/deleted", "--no-deps", "flask==0.12.2")


@_layer
def _upgrades(root: Path) -> None:
    _pip(root / "opt/kept", "--no-deps", "urllib3==1.26.5")
    _pip(root / "opt/opaque", "--no-deps", "requests==2.28.0")
    for name in ("opt/kept/.wh.urllib3-1.24.1.dist-info", "opt/opaque/.wh..wh..opq", "opt/.wh.deleted"):
        _write(root / name)
    status = _read(_debian_12(), _DPKG_STATUS).decode()
    removed = status.replace("curl\nStatus: install ok installed", "curl\nStatus: deinstall ok config-files")
    _write(root / _DPKG_STATUS, removed)
    _delete(root / "usr/bin/curl")


@_layer
def _debian_libraries(root: Path) -> None:
    python = ("python3-urllib3", "python3-requests", "python3-jinja2", "python3-jwt", "python3-pip-whl")
    node = ("node-lodash", "node-minimist", "node-semver")
    java = ("libcommons-text-java", "libjackson2-databind-java", "libyaml-snake-java")
    _debian(root, "bookworm", *python, *node, *java, "gosu", "linux-libc-dev", base=_debian_12())


@_layer
def _virtual_environment(root: Path) -> None:
    environment = root / "opt/venv"
    packages = ("urllib3==1.26.12", "requests==2.25.1", "django==3.2", "pip==22.0.4", "setuptools==75.1.0")
    _pip(environment / "lib/python3.11/site-packages", "--no-deps", *packages)
    _write(environment / "pyvenv.cfg", "home = /usr/bin\ninclude-system-site-packages = true\n")
    (environment / "lib64").symlink_to("lib")
    (environment / "bin").mkdir()
    (environment / "bin/python").symlink_to("/usr/bin/python3")


@_layer
def _modified_libraries(root: Path) -> None:
    """Purge python3-jwt, and put other versions of Jinja2 and minimist in the place of Debian's."""
    paragraphs = _read(_debian_libraries(), _DPKG_STATUS).decode().split("\n\n")
    kept = [paragraph for paragraph in paragraphs if not paragraph.startswith("Package: python3-jwt\n")]
    _write(root / _DPKG_STATUS, "\n\n".join(kept))
    python = root / "usr/lib/python3/dist-packages"
    for path in (python / "jwt", python / "PyJWT-2.6.0.egg-info", python / "Jinja2-3.1.2.egg-info"):
        _delete(path)
    for extension in ("list", "md5sums", "postinst", "prerm"):
        _delete(root / f"var/lib/dpkg/info/python3-jwt.{extension}")

    _pip(python, "--no-deps", "jinja2==2.10")
    _npm(root.parent / "download", "minimist@1.2.0")
    shutil.copytree(root.parent / "download/node_modules/minimist", root / "usr/share/nodejs/minimist")


@_layer
def _distroless(root: Path) -> None:
    command = ("download", "base-files", "libc6", "libssl3", "netbase", "tzdata")
    status = root / "var/lib/dpkg/status.d"
    for package in _download_debs(root.parent / "apt", "bookworm", command):
        name = package.name.partition("_")[0]
        _run("dpkg-deb", "--extract", package, root)
        _write(status / name, _run("dpkg-deb", "--field", package))
        _write(status / f"{name}.md5sums", _run("dpkg-deb", "--info", package, "md5sums"))


@_layer
def _node_tools(root: Path) -> None:
    _npm(root.parent / "download", "npm@8.19.2", "yarn@1.22.19")
    modules = root.parent / "download/node_modules"
    shutil.copytree(modules / "npm", root / "usr/local/lib/node_modules/npm", symlinks=True)
    shutil.copytree(modules / "yarn", root / "opt/yarn-v1.22.19", symlinks=True)


@_layer
def _node_application(root: Path) -> None:
    packages = ("express@4.17.1", "mkdirp@0.5.1", "minimist@1.2.6", "resolve@1.22.1", "old-lodash@npm:lodash@4.17.15")
    _npm(root / "app", "--package-lock", *packages)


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


@_layer
def _installed_go_binary(root: Path) -> None:
    """`go install` records the version of the main module, which `go build` does not."""
    command = ("go", "install", "-ldflags=-s -w", "github.com/BurntSushi/toml/cmd/tomlv@v1.3.2")
    _run(*command, GOBIN=str(root / "usr/local/bin"), GOTOOLCHAIN="go1.22.1", CGO_ENABLED="0")


def _dependencies(*coordinates: str) -> str:
    item = "<dependency><groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version></dependency>"
    items = "".join(item.format(*each.split(":")) for each in coordinates)
    return f"<dependencies>{items}</dependencies>"


_JARS = (
    "org.apache.logging.log4j:log4j-core:2.14.1",
    "com.fasterxml.jackson.core:jackson-databind:2.9.8",
    "org.apache.commons:commons-text:1.9",
    "org.springframework:spring-core:5.3.17",
)


@_layer
def _java_archives(root: Path) -> None:
    project = "<modelVersion>4.0.0</modelVersion><groupId>a</groupId><artifactId>a</artifactId><version>1</version>"
    pom = _write(root.parent / "pom.xml", f"<project>{project}{_dependencies(*_JARS)}</project>")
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


@_layer
def _unpacked_spring_boot_application(root: Path) -> None:
    with zipfile.ZipFile(io.BytesIO(_read(_spring_boot_application(), "app/shop.jar"))) as archive:
        archive.extractall(root / "app")


_SHADE_PLUGIN = """
<properties><maven.compiler.source>8</maven.compiler.source><maven.compiler.target>8</maven.compiler.target></properties>
<build><plugins><plugin>
  <artifactId>maven-shade-plugin</artifactId><version>3.2.4</version>
  <executions><execution><goals><goal>shade</goal></goals></execution></executions>
</plugin></plugins></build>
"""


@_layer
def _shaded_application(root: Path) -> None:
    jars = ("org.springframework:spring-beans:5.3.13", "org.apache.commons:commons-text:1.9", "org.yaml:snakeyaml:1.29")
    project = _dependencies(*jars) + _SHADE_PLUGIN
    _maven_package(root / "app/shop.jar", root.parent / "source", project, "package com.example; class Shop {}")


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
