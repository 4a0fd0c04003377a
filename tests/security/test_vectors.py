"""The verifier against the Sigstore conformance suite and the test data of notation-go."""

from __future__ import annotations

import base64
import hashlib
import io
import json
import socket
import ssl
import zipfile
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from sigstore._utils import read_embedded
from sigstore.models import Bundle

from node.features.security.inspection.model import (
    Evidence,
    KeylessSigner,
    NotationSigner,
    TrustedSigners,
    Verification,
    VerifyRequest,
)
from node.features.security.inspection.signatures.documents import is_document
from node.features.security.inspection.signatures.verify import verify_attachment
from tests.support.security.notation import parts_of
from tests.support.security.signing import BUNDLE

pytestmark = pytest.mark.e2e

ISSUER = "https://token.actions.githubusercontent.com"
BEACON = "https://github.com/sigstore-conformance/extremely-dangerous-public-oidc-beacon"
IDENTITY = f"{BEACON}/.github/workflows/extremely-dangerous-oidc-beacon.yml@refs/heads/main"
NOTATION_SUBJECT = "sha256:60043cf45eaebc4c0867fea485a039b598f52fd09fd5b07b0b2d2f88fad9d74e"

# The valid cases that the sigstore library refuses, with its reasons.
REFUSED_BY_LIBRARY = {
    "intoto-with-custom-trust-root": "Integrated time only supported for dsse/hashedrekord 0.0.1 types",
    "trust-root-tsa-validity-end-inclusive": "not enough sources of verified time",
}


@pytest.fixture(autouse=True)
def no_network(monkeypatch: pytest.MonkeyPatch) -> None:
    # pytest.fail raises a BaseException, which the verifier does not turn into a rejection.
    monkeypatch.setattr(socket, "getaddrinfo", lambda *arguments, **options: pytest.fail("a host was looked up"))


@pytest.fixture(scope="module")
def cases(test_data: Path) -> dict[str, dict[str, bytes]]:
    """Return the files of each Sigstore case, with the suite's defaults."""
    found: dict[str, dict[str, bytes]] = {}
    with zipfile.ZipFile(test_data / "vectors/sigstore-bundle-verify.zip") as archive:
        defaults = {"artifact": archive.read("a.txt"), "identity": IDENTITY.encode(), "issuer": ISSUER.encode()}
        for path in archive.namelist():
            if "/" in path:
                case, name = path.split("/")
                found.setdefault(case, {**defaults, "trusted_root.json": b""})[name] = archive.read(path)
    return found


def keyless_signer(files: dict[str, bytes]) -> KeylessSigner:
    issuer, identity, root = (files[name].decode().strip() for name in ("issuer", "identity", "trusted_root.json"))
    return KeylessSigner(issuer=issuer, identity=identity, trusted_root=root)


def verify_case(files: dict[str, bytes], signers: TrustedSigners | None = None) -> tuple[bool, Verification]:
    """Return whether a claim about the case's artifact was accepted, and the result."""
    if signers is None and "key.pub" in files:
        signers = TrustedSigners(keys={"key": files["key.pub"].decode()})
    signers = signers or TrustedSigners(keyless={"keyless": keyless_signer(files)})
    digest = f"sha256:{hashlib.sha256(files['artifact']).hexdigest()}"
    request = VerifyRequest((Evidence(BUNDLE, {}, files["bundle.sigstore.json"]),), digest, signers)
    result = verify_attachment(request, io.BytesIO())
    return any(digest in claim.subjects for claim in result.claims), result


def test_no_invalid_sigstore_bundle_passes(cases: dict[str, dict[str, bytes]]) -> None:
    invalid = [name for name in cases if name.endswith("_fail")]
    assert len(invalid) > 40
    assert [name for name in invalid if verify_case(cases[name])[0]] == []


def test_valid_sigstore_bundles_pass_unless_the_library_refuses_them(cases: dict[str, dict[str, bytes]]) -> None:
    results = {name: verify_case(files) for name, files in cases.items() if not name.endswith("_fail")}
    assert len(results) > 15
    refused = {name: result.rejected for name, (passed, result) in results.items() if not passed}
    assert refused == {name: (f"layer 1: {reason}",) for name, reason in REFUSED_BY_LIBRARY.items()}


@pytest.mark.parametrize("case", ["happy-path-v0.3", "happy-path-intoto-in-dsse-v3"])
def test_keyless_signers_are_matched_by_issuer_identity_and_root(cases: dict[str, dict[str, bytes]], case: str) -> None:
    other_root = cases["rekor2-happy-path"]["trusted_root.json"].decode()
    signers = {
        "exact": KeylessSigner(issuer=ISSUER, identity=IDENTITY),
        "any workflow": KeylessSigner(issuer=ISSUER, identity=f"{BEACON}/.github/workflows/*@refs/heads/main"),
        "organization": KeylessSigner(issuer=ISSUER, identity="https://github.com/sigstore-conformance/**"),
        "one segment": KeylessSigner(issuer=ISSUER, identity="https://github.com/sigstore-conformance/*"),
        "prefix": KeylessSigner(issuer=ISSUER, identity=BEACON),
        "dot": KeylessSigner(issuer=ISSUER, identity=IDENTITY.replace("-", ".")),
        "other issuer": KeylessSigner(issuer="https://accounts.google.com", identity="**"),
        "other root": KeylessSigner(issuer=ISSUER, identity="**", trusted_root=other_root),
        "broken root": KeylessSigner(issuer=ISSUER, identity="**", trusted_root="{"),
    }
    (claim,) = verify_case(cases[case], TrustedSigners(keyless=signers))[1].claims
    assert (claim.signers, claim.identity) == (("any workflow", "exact", "organization"), f"{IDENTITY} ({ISSUER})")


def test_a_second_payload_in_a_keyless_bundle_is_not_accepted(cases: dict[str, dict[str, bytes]]) -> None:
    files = cases["happy-path-intoto-in-dsse-v3"]
    bundle = json.loads(files["bundle.sigstore.json"])
    genuine = bundle.pop("dsseEnvelope")
    statement = json.loads(base64.b64decode(genuine["payload"])) | {"predicateType": "https://example.com/forged"}
    forged = genuine | {"payload": base64.b64encode(json.dumps(statement).encode()).decode()}
    for key in ("dsseEnvelope", "dsse_envelope"):
        for members in ([(key, genuine), ("dsseEnvelope", forged)], [("dsseEnvelope", forged), (key, genuine)]):
            text = ",".join(f'"{name}":{json.dumps(value)}' for name, value in [*bundle.items(), *members])
            result = verify_case(files | {"bundle.sigstore.json": f"{{{text}}}".encode()})[1]
            assert "https://example.com/forged" not in [claim.predicate_type for claim in result.claims]


@pytest.mark.parametrize("scheme", ["ca", "sa"])
@pytest.mark.parametrize(("kind", "reason"), [("valid", ""), ("invalid", "does not match"), ("expired", "has expired")])
def test_notation_envelopes(test_data: Path, scheme: str, kind: str, reason: str) -> None:
    with zipfile.ZipFile(test_data / "vectors/notation-jws.zip") as archive:
        content = archive.read(f"{scheme}_{kind}_sig_env.json")
    root = ssl.DER_cert_to_PEM_cert(base64.b64decode(json.loads(content)["header"]["x5c"][-1]))
    signer = NotationSigner(certificate=root, subject="C=US, ST=WA, O=Notary", signing_authority=scheme == "sa")
    request = VerifyRequest(
        (Evidence("application/jose+json", {}, content),), "", TrustedSigners(notation={"n": signer})
    )
    result = verify_attachment(request, io.BytesIO())
    assert [claim.subjects for claim in result.claims] == ([] if reason else [(NOTATION_SUBJECT,)]), result
    assert reason in "".join(result.rejected)


@pytest.mark.parametrize(("name", "reason"), [("coseWithTimestamp", ""), ("coseExpiredWithTimestamp", "has expired")])
def test_notation_cose_envelopes(test_data: Path, name: str, reason: str) -> None:
    with zipfile.ZipFile(test_data / "vectors/notation-cose.zip") as archive:
        content = archive.read(f"{name}.sig")
    root = ssl.DER_cert_to_PEM_cert(parts_of(content)["unprotected"][33][-1])
    signers = TrustedSigners(notation={"n": NotationSigner(certificate=root)})
    now_ms = int(datetime(2025, 1, 1, tzinfo=UTC).timestamp()) * 1000

    request = VerifyRequest((Evidence("application/cose", {}, content),), "", signers, now_ms)
    result = verify_attachment(request, io.BytesIO())
    assert len(result.claims) == (0 if reason else 1), result
    assert reason in "".join(result.rejected)


def test_notation_cose_envelopes_are_documents(test_data: Path) -> None:
    with zipfile.ZipFile(test_data / "vectors/notation-cose.zip") as archive:
        assert [is_document(archive.read(name)) for name in archive.namelist()] == [True] * 3


@pytest.mark.parametrize("case", ["happy-path-v0.3", "happy-path-intoto-in-dsse-v3", "rekor2-happy-path"])
@pytest.mark.parametrize("part", ["certificateAuthorities", "tlogs", "ctlogs"])
def test_a_key_of_the_trust_root_counts_only_for_signatures_of_its_validity_period(
    cases: dict[str, dict[str, bytes]], case: str, part: str
) -> None:
    files = cases[case]
    public_root = read_embedded("trusted_root.json", "https://tuf-repo-cdn.sigstore.dev")
    root = json.loads(files["trusted_root.json"] or public_root)
    issued = Bundle.from_json(files["bundle.sigstore.json"]).signing_certificate.not_valid_before_utc

    def passes(start_hours: int, end_hours: int) -> bool:
        start = issued + timedelta(hours=start_hours)
        end = issued + timedelta(hours=end_hours)
        for entry in root[part]:
            entry.get("publicKey", entry)["validFor"] = {"start": start.isoformat(), "end": end.isoformat()}
        return verify_case(files | {"trusted_root.json": json.dumps(root).encode()})[0]

    assert passes(-1, 1)
    assert not passes(-2, -1)
    assert not passes(1, 2)
