"""The claims in signed payloads. Any exception rejects the payload."""

import re
from typing import Any

from msgspec import ValidationError, convert, json
from msgspec.structs import replace

from node.features.security.inspection.model import Claim
from node.features.security.inspection.signatures.vex import Identifier, parse_vex

_DIGEST = re.compile(r"sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128}")
_SIGNATURE = "https://sigstore.dev/cosign/sign/v1"


def lookup(value: Any, *path: str) -> Any:
    """Return the value at a path in nested JSON objects, or None."""
    return lookup(value.get(path[0]) if isinstance(value, dict) else None, *path[1:]) if path else value


def signature_claim(*digests: object) -> Claim:
    """Return a claim that vouches for manifests. The caller fills in the format and the signers."""
    if not (subjects := tuple(filter(_DIGEST.fullmatch, map(str, digests)))):
        raise ValueError("the signature names no manifest digest")
    return Claim("signature", "sigstore-bundle", subjects, (), "")


def read_in_toto(payload: bytes) -> Claim:
    """Read an in-toto statement (https://github.com/in-toto/attestation)."""
    statement = json.decode(payload)
    if lookup(statement, "_type") not in ("https://in-toto.io/Statement/v0.1", "https://in-toto.io/Statement/v1"):
        raise ValueError("the payload is not an in-toto statement")
    subjects = statement.get("subject") or ()
    predicate = statement.get("predicate")
    digests = (f"{name}:{lookup(each, 'digest', name)}" for each in subjects for name in ("sha256", "sha512"))
    claim = replace(signature_claim(*digests), predicate_type=convert(statement.get("predicateType"), Identifier))
    if claim.predicate_type == "https://slsa.dev/provenance/v0.2":
        return _provenance(claim, predicate, lookup(predicate, "invocation"), lookup(predicate, "materials"))
    if claim.predicate_type == "https://slsa.dev/provenance/v1":
        inputs = [lookup(predicate, "buildDefinition", key) for key in ("externalParameters", "resolvedDependencies")]
        return _provenance(claim, lookup(predicate, "runDetails"), *inputs)
    if f"{claim.predicate_type}/".startswith("https://openvex.dev/ns/"):
        return replace(claim, type="vex", statements=parse_vex(predicate))
    return claim if claim.predicate_type == _SIGNATURE else replace(claim, type="attestation")


def _provenance(claim: Claim, run: Any, parameters: Any, inputs: Any) -> Claim:
    """Add the builder and the source, which is the build's configuration source or else its first Git input."""
    git = (e for e in inputs or () if str(lookup(e, "uri")).startswith("git+") or lookup(e, "digest", "gitCommit"))
    source = lookup(parameters, "configSource") if lookup(parameters, "configSource", "uri") else next(git, None)
    commit = lookup(source, "digest", "gitCommit") or lookup(source, "digest", "sha1")
    values = [each or "" for each in (lookup(source, "uri"), commit, lookup(run, "builder", "id"))]
    try:
        uri, commit, builder = convert(values, list[Identifier])  # A shortened value could match a policy by mistake.
    except ValidationError:
        raise ValueError("the provenance's source or builder is not ASCII text of at most 1,000 characters") from None
    repository = re.findall(r"(?:[^/]*//)?[^/]*[^@#]*", uri.removeprefix("git+"))[0].removesuffix(".git")
    return replace(claim, type="provenance", source=repository, revision=commit, builder=builder)
