"""Platforms are normalized and ordered as containerd does it, and a rule rejects those that cannot exist."""

from __future__ import annotations

import pytest

from consensus.model.platforms import parse_platform, runnable_platforms
from consensus.model.policy import ReplicationRuleSpec


@pytest.mark.parametrize(
    ("alias", "canonical"),
    [
        ("linux/x86_64", "linux/amd64"),
        ("linux/x86-64/v1", "linux/amd64"),
        ("Linux/AMD64/V3", "linux/amd64/v3"),
        ("linux/aarch64", "linux/arm64"),
        ("linux/arm64/v8", "linux/arm64"),
        ("linux/arm64/8", "linux/arm64"),
        ("linux/arm64/v9.0", "linux/arm64/v9"),
        ("linux/arm", "linux/arm/v7"),
        ("linux/armhf", "linux/arm/v7"),
        ("linux/armel", "linux/arm/v6"),
        ("linux/arm/5", "linux/arm/v5"),
        ("linux/i386", "linux/386"),
        ("macos/arm64", "darwin/arm64"),
        ("linux/riscv64/rva22u64", "linux/riscv64/rva22u64"),
    ],
)
def test_aliases_are_normalized(alias: str, canonical: str) -> None:
    assert "/".join(filter(None, parse_platform(alias))) == canonical


@pytest.mark.parametrize(
    ("machine", "runnable"),
    [
        ("amd64", "amd64 386"),
        ("amd64/v3", "amd64/v3 amd64/v2 amd64 386"),
        ("arm/v6", "arm/v6 arm/v5"),
        ("arm64/v8.1", "arm64/v8.1 arm64 arm/v8 arm/v7 arm/v6 arm/v5"),
        ("arm64/v9", "arm64/v9 arm64/v8.5 arm64/v8.4 arm64/v8.3 arm64/v8.2 arm64/v8.1 arm64 arm/v8 arm/v7 armel arm/5"),
        ("s390x", "s390x"),
    ],
)
def test_machine_prefers_its_own_platform_and_then_older_ones(machine: str, runnable: str) -> None:
    expected = tuple(parse_platform(f"linux/{name}") for name in runnable.split())
    assert runnable_platforms(parse_platform(f"linux/{machine}")) == expected


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("amd64", "write OS/ARCHITECTURE"),
        ("", "write OS/ARCHITECTURE"),
        ("linux/*", "write OS/ARCHITECTURE"),
        ("linux/amd64\n", "write OS/ARCHITECTURE"),
        ("linux/amd64,linux/arm64", "write OS/ARCHITECTURE"),
        ("linux/arm/v7/extra", "write OS/ARCHITECTURE"),
        ("linux/amd46", "the architecture is unknown; did you mean amd64"),
        ("linus/amd64", "the operating system is unknown; did you mean linux"),
        ("amd64/linux", "the operating system is unknown; use one of aix"),
        ("linux/arm64/v7", "the variants of arm64 are v8 to"),
        ("windows(10.0.17763)/amd64", "leave out the version"),
        ("unknown/unknown", "attestations are replicated with the images"),
    ],
)
def test_rule_rejects_a_platform_with_advice(text: str, advice: str) -> None:
    with pytest.raises(ValueError, match=f"platforms lists .*{advice}"):
        ReplicationRuleSpec(repositories=("**",), regions=("us",), platforms=("linux/amd64", text))
