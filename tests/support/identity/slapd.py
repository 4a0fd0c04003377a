"""A real OpenLDAP server with a few users and groups. Each user's password is `password_of` the name."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import ldap3

from chaos.harness.ports import free_ports
from tests.support.certificates import make_certificate
from tests.support.identity.programs import find_program, running_program

BASE = "dc=example,dc=com"
PEOPLE, GROUPS = f"ou=people,{BASE}", f"ou=groups,{BASE}"
_ROOT = f"cn=root,{BASE}"
POLICY = f"cn=default-policy,{BASE}"  # It locks an account after ten wrong passwords.
LOCKOUT_SECONDS = 600
_INTEGER = "EQUALITY integerMatch SYNTAX 1.3.6.1.4.1.1466.115.121.1.27"
_BYTES = "EQUALITY octetStringMatch SYNTAX 1.3.6.1.4.1.1466.115.121.1.40"
# The attribute types imitate those of Active Directory.
_CONFIGURATION = f"""
include /etc/ldap/schema/core.schema
include /etc/ldap/schema/cosine.schema
include /etc/ldap/schema/inetorgperson.schema
include /etc/ldap/schema/nis.schema
attributetype ( 1.2.840.113556.1.4.8 NAME 'userAccountControl' {_INTEGER} )
attributetype ( 1.2.840.113556.1.4.96 NAME 'pwdLastSet' {_INTEGER} )
attributetype ( 1.2.840.113556.1.4.159 NAME 'accountExpires' {_INTEGER} )
attributetype ( 1.2.840.113556.1.4.1460 NAME 'msDS-User-Account-Control-Computed' {_INTEGER} )
attributetype ( 1.2.840.113556.1.4.98 NAME 'primaryGroupID' {_INTEGER} )
attributetype ( 1.2.840.113556.1.4.146 NAME 'objectSid' {_BYTES} )
modulepath /usr/lib/ldap
moduleload back_mdb
moduleload memberof
moduleload ppolicy
TLSCertificateFile ldap.crt
TLSCertificateKeyFile ldap.key
allow bind_anon_dn
database mdb
dbnosync
suffix {BASE}
rootdn {_ROOT}
rootpw root-password
directory .
overlay memberof
overlay ppolicy
ppolicy_default {POLICY}
access to attrs=userPassword by anonymous auth
access to * by dn.exact="cn=meridian,{BASE}" read
"""


def password_of(name: str) -> str:
    return f"{name}-pässword"


@dataclass(frozen=True)
class Slapd:
    """The server. `spec` is an LdapProvider for it, and `admin` is a connection that may change every entry."""

    spec: dict[str, Any]
    start_tls_url: str
    admin: Any

    def add(self, dn: str, object_class: str | list[str], **attributes: object) -> str:
        assert self.admin.add(dn, object_class, attributes), self.admin.result
        return dn

    def add_user(self, name: str, uid: object = None, **attributes: object) -> str:
        attributes |= {"uid": uid or name, "sn": "User", "userPassword": password_of(name).encode()}
        return self.add(f"cn={name},{PEOPLE}", ["inetOrgPerson", "extensibleObject"], **attributes)

    def replace(self, dn: str, attribute: str, *values: str) -> None:
        assert self.admin.modify(dn, {attribute: [(ldap3.MODIFY_REPLACE, list(values))]}), self.admin.result

    def accepts(self, dn: str, password: str) -> bool:
        """Bind as a user, and return whether that succeeds."""
        connection = ldap3.Connection(ldap3.Server(self.start_tls_url, get_info=ldap3.NONE), dn, password.encode())
        try:
            return bool(connection.bind())
        finally:
            connection.unbind()


@contextmanager
def running_slapd(directory: Path) -> Iterator[Slapd]:
    """Yield a server in which alice is in the groups `devs` and `ops, europe`, and in `admins` outside of GROUPS."""
    tls_port, port = free_ports(2)
    make_certificate(directory / "ldap.crt", directory / "ldap.key", name="directory")
    (directory / "slapd.conf").write_text(_CONFIGURATION)
    # AppArmor confines the installed program to the system's directories, but not a copy of it.
    program = shutil.copy(find_program("slapd"), directory / "slapd")
    urls = (f"ldaps://127.0.0.1:{tls_port}", f"ldap://127.0.0.1:{port}")
    with running_program([str(program), "-d0", "-f", "slapd.conf", "-h", " ".join(urls)], directory, port):
        spec = {"url": urls[0], "ca_certificate": (directory / "ldap.crt").read_text()}
        spec |= {"bind_dn": f"cn=meridian,{BASE}", "bind_password": "bind-password"}
        spec |= {"user_base_dn": PEOPLE, "group_base_dn": GROUPS}
        admin = ldap3.Connection(ldap3.Server(urls[1], get_info=ldap3.NONE), _ROOT, "root-password", auto_bind=True)
        try:
            slapd = Slapd(spec, urls[1], admin)
            _populate(slapd)
            yield slapd
        finally:
            admin.unbind()


def _populate(slapd: Slapd) -> None:
    slapd.add(BASE, "domain")
    lockout = {"pwdLockout": "TRUE", "pwdMaxFailure": "10", "pwdLockoutDuration": str(LOCKOUT_SECONDS)}
    slapd.add(POLICY, ["device", "pwdPolicy"], pwdAttribute="userPassword", **lockout)
    slapd.add(PEOPLE, "organizationalUnit")
    slapd.add(GROUPS, "organizationalUnit")
    slapd.add(slapd.spec["bind_dn"], "person", sn="Service", userPassword=slapd.spec["bind_password"])
    alice = slapd.add_user("alice")
    for group in (f"cn=devs,{GROUPS}", rf"cn=ops\, europe,{GROUPS}", f"cn=admins,{PEOPLE}"):
        slapd.add(group, "groupOfNames", member=alice)
    slapd.add(f"cn=shell,{GROUPS}", "posixGroup", gidNumber="100", memberUid="alice")
