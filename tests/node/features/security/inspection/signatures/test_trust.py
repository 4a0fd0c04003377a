"""Tests the checks of public keys and trust roots. test_notation.py covers those of Notation signers."""

from __future__ import annotations

import json

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, x25519
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from node.features.security.inspection.signatures.trust import check_public_key, check_trusted_root
from tests.support.security.github import PrivateSigstore
from tests.support.security.signing import SigningKey


def test_only_one_public_key_of_a_supported_type_is_accepted() -> None:
    key = SigningKey()
    check_public_key(key.public_pem)
    private = key.private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    invalid = ["", "\ud800", key.public_pem[:100], key.public_pem * 2, private, key.public_pem + private]
    for unsupported in (ec.generate_private_key(ec.SECP256K1()), x25519.X25519PrivateKey.generate()):
        key.private_key = unsupported
        invalid.append(key.public_pem)
    for text in invalid:
        with pytest.raises(ValueError, match="expected one PEM public key"):
            check_public_key(text)


def test_a_trusted_root_needs_authorities_and_logs() -> None:
    root: dict[str, object] = {key: [{}] for key in ("certificateAuthorities", "tlogs", "ctlogs")}
    root["mediaType"] = "application/vnd.dev.sigstore.trustedroot+json;version=0.1"
    check_trusted_root(json.dumps(root))
    for text in ("{", "[]", '{"a":' + "[" * 60_000, *(json.dumps(root | {key: []}) for key in root)):
        with pytest.raises(ValueError, match=r"expected a Sigstore trusted_root\.json"):
            check_trusted_root(text)


def test_a_trusted_root_with_timestamp_authorities_needs_both_kinds_of_logs_or_neither() -> None:
    github = PrivateSigstore()
    check_trusted_root(github.trusted_root())
    check_trusted_root(github.trusted_root(tlogs=[], ctlogs=[]))
    for fields in ({"tlogs": [{}]}, {"ctlogs": [{}]}, {"timestampAuthorities": []}, {"certificateAuthorities": []}):
        with pytest.raises(ValueError, match="either tlogs and ctlogs or only timestampAuthorities"):
            check_trusted_root(github.trusted_root(**fields))
