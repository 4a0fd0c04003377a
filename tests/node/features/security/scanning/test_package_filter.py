"""Globs and version ranges in searches."""

import pytest

from node.errors import InvalidRequest
from node.features.security.scanning.search.packages import PackageFilter


@pytest.mark.parametrize(
    ("text", "name", "expected"),
    [
        ("log4j*", "org.apache.logging.log4j:log4j-core", True),
        ("org.apache.*:log4j-cor?", "org.apache.logging.log4j:log4j-core", True),
        ("log4j", "org.apache.logging.log4j:log4j-core", False),
        ("@babel/*@7.0.0", "@babel/core", True),
        ("golang.org/*", "golang.org/x/net", True),
        ("libstdc++6", "libstdc++6", True),
        ("Zope.* >= 1", "zope-interface", True),
    ],
)
def test_names(text: str, name: str, expected: bool) -> None:
    assert PackageFilter.parse(text).accepts_name(name) is expected


@pytest.mark.parametrize(
    ("text", "package_type", "version", "expected"),
    [
        ("a<3.2.20", "pypi", "3.2.9", True),
        ("a<3.2.20", "pypi", "3.2.20", False),
        ("a<3.2.20", "pypi", "3.2.20rc1", True),
        ("a==3.2", "pypi", "3.2.0", True),
        ("a!=3.2", "pypi", "3.2.0", False),
        ("a>=2.0,<2.15", "maven", "2.14.1", True),
        ("a >= 2.0, < 2.15", "maven", "2.15.0", False),
        ("a<4.17", "npm", "4.9.0", True),
        ("a<0.17.0", "golang", "v0.9.0", True),
        ("a<9.8", "deb", "1:9.2p1-2", True),
        ("a<1:9.2p1-2+deb12u3", "deb", "1:9.2p1-2+deb12u2", True),
        ("a<=3.0.7", "rpm", "1:3.0.7-27.el9", True),
        ("a>3.1.4-r5", "apk", "3.1.4-r10", True),
        ("a<2", "pypi", "latest", None),
        ("a@2", "maven", "", None),
        ("a<2", "cran", "1", None),
        ("a@2", "cran", "1", False),
        ("a<2nonsense!", "pypi", "1", None),
    ],
)
def test_versions(text: str, package_type: str, version: str, expected: bool | None) -> None:
    assert PackageFilter.parse(text).accepts_version(package_type, version) is expected


@pytest.mark.parametrize(
    "text",
    [
        *("*", "?*a", "ab" + "*a" * 40, "a[bc]", "<2", "a<", "a@", "a<x", "a<<2", "a~=2", "a^2"),
        *("a@2.*", "a@2.x", "a<2,3", "a<1 >0", "a" + "<2," * 40 + "<2"),
    ],
)
def test_malformed_and_costly_texts_are_rejected(text: str) -> None:
    with pytest.raises(InvalidRequest, match="Write it like"):
        PackageFilter.parse(text)


def test_character_class_matches_one_character_except_a_slash() -> None:
    search = PackageFilter.parse("lib[!abcdef]x<2")
    assert [name for name in ("lib1x", "libax", "lib/x") if search.accepts_name(name)] == ["lib1x"]
    assert search.longest_word == "lib"
