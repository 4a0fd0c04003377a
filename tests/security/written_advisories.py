"""Advisories for the test images that were written by hand, for ecosystems with few or no records in `data/osv`.

A record with a CVE has one range of the published advisory. The others are made up. Debian's packages are not pinned,
so their ranges end far enough from the current versions to survive a point release.
"""

from typing import Any

from tests.support.security.advisories import osv_record

# The id, ecosystem, package, first affected version and fixed version. Each matches a package of some image.
AFFECTING = [
    ("TEST-glibc-11", "Debian:11", "glibc", "0", "2.31-14"),
    ("TEST-openssl-11", "Debian:11", "openssl", "0", "1.1.1x-1"),
    ("TEST-bash-11", "Debian:11", "bash", "0", None),
    ("TEST-glibc", "Debian:12", "glibc", "0", "2.36-9+deb12u100"),
    ("TEST-openssl", "Debian:12", "openssl", "3.0.0-1", "3.1.0-1"),
    ("TEST-bash", "Debian:12", "bash", "0", None),
    ("TEST-source-without-epoch", "Debian:12", "util-linux", "0", "2.99-1"),
    ("TEST-epoch", "Debian:12", "zlib", "0", "1:9-1"),
    ("TEST-curl", "Debian:12", "curl", "0", "99"),
    ("TEST-python-urllib3", "Debian:12", "python-urllib3", "0", "1.26.12-2"),
    ("TEST-pyjwt", "Debian:12", "pyjwt", "0", None),
    ("TEST-node-minimist", "Debian:12", "node-minimist", "0", "1.2.8-1"),
    ("TEST-snakeyaml", "Debian:12", "snakeyaml", "0", None),
    ("CVE-2022-22965", "Maven", "org.springframework:spring-beans", "5.3.0", "5.3.18"),
    ("CVE-2022-22970", "Maven", "org.springframework:spring-beans", "5.3.0", "5.3.20"),
    ("CVE-2021-22060", "Maven", "org.springframework:spring-core", "5.3.0", "5.3.14"),
    ("CVE-2021-44228", "Maven", "org.apache.logging.log4j:log4j-core", "2.13.0", "2.15.0"),
    ("CVE-2022-42889", "Maven", "org.apache.commons:commons-text", "1.5", "1.10.0"),
    ("CVE-2022-25857", "Maven", "org.yaml:snakeyaml", "0", "1.31"),
    ("CVE-2022-1471", "Maven", "org.yaml:snakeyaml", "0", "2.0"),
    ("TEST-tomcat", "Maven", "org.apache.tomcat.embed:tomcat-embed-core", "9.0.0.M1", "9.0.68"),
    ("TEST-spring-boot", "Maven", "org.springframework.boot:spring-boot", "2.6.0-RC1", "2.6.2"),
    ("TEST-jackson-2.9", "Maven", "com.fasterxml.jackson.core:jackson-databind", "2.9.0", "2.9.8.1"),
    ("TEST-jackson-2.13", "Maven", "com.fasterxml.jackson.core:jackson-databind", "2.13.0", "2.13.2.1"),
    ("CVE-2021-44906", "npm", "minimist", "1.0.0", "1.2.6"),
    ("CVE-2020-7598", "npm", "minimist", "0", "0.2.1"),
    ("CVE-2022-25883", "npm", "semver", "7.0.0", "7.5.2"),
    ("CVE-2022-24999", "npm", "qs", "6.7.0", "6.7.3"),
    ("TEST-scope", "npm", "@babel/parser", "7.20.0-beta.1", "7.20.1"),
    ("TEST-uppercase", "npm", "JSONStream", "0", None),
    ("TEST-yarn", "npm", "yarn", "0", "1.22.20"),
    ("TEST-toml", "Go", "github.com/BurntSushi/toml", "0", "1.3.0"),
    ("TEST-main-module", "Go", "github.com/BurntSushi/toml", "1.3.1", "1.3.3"),
]
# Records that the scanner must not report for any image, although each names a package of one.
NOT_AFFECTING = [
    ("TEST-other-release", "Debian:13", "bash", "0", None),
    ("TEST-fixed-11", "Debian:11", "glibc", "0", "2.31-13+deb11u2"),
    ("TEST-fixed", "Debian:12", "glibc", "0", "2.36-9+deb12u3"),
    ("TEST-fixed-epoch", "Debian:12", "zlib", "0", "9-1"),
    ("TEST-binary-name", "Debian:12", "libc6", "0", None),
    ("TEST-kernel", "Debian:12", "linux", "0", None),
    ("TEST-fixed-release", "Maven", "org.springframework:spring-web", "0", "5.3.13"),
    ("TEST-other-group", "Maven", "com.example:snakeyaml", "0", None),
    ("TEST-later", "Maven", "ch.qos.logback:logback-core", "1.2.10", "1.2.13"),
    ("TEST-fixed-prerelease", "npm", "express", "0", "4.17.1-rc.1"),
    ("TEST-other-scope", "npm", "parser", "0", None),
    ("TEST-replaced", "Go", "golang.org/x/text", "0.7.0", "0.7.1"),
]


def records(ecosystem: str) -> list[dict[str, Any]]:
    """Return the OSV records of an ecosystem. Those of "Debian" are for all of its releases."""
    return [
        osv_record(id, name, package, introduced=introduced, fixed=fixed)
        for id, name, package, introduced, fixed in AFFECTING + NOT_AFFECTING
        if name.partition(":")[0] == ecosystem
    ]
