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
    for key in path:
        if not isinstance(value, dict):
            return None
        value = value.get(key)
    return value


def signature_claim(*digests: object) -> Claim:
    """Return a claim that vouches for manifests. The caller fills in the format and the signers."""
    subjects = tuple(digest for digest in map(str, digests) if _DIGEST.fullmatch(digest))
    if not subjects:
        raise ValueError("the signature names no manifest digest")
    return Claim(type="signature", format="sigstore-bundle", subjects=subjects, signers=(), identity="")


def read_in_toto(payload: bytes) -> Claim:
    """Read an in-toto statement (https://github.com/in-toto/attestation)."""
    statement = json.decode(payload)
    if lookup(statement, "_type") not in ("https://in-toto.io/Statement/v0.1", "https://in-toto.io/Statement/v1"):
        raise ValueError("the payload is not an in-toto statement")

    digests: list[str] = []
    for subject in statement.get("subject") or ():
        digests += [f"{algorithm}:{lookup(subject, 'digest', algorithm)}" for algorithm in ("sha256", "sha512")]
    claim = signature_claim(*digests)
    claim = replace(claim, predicate_type=convert(statement.get("predicateType"), Identifier))

    predicate = statement.get("predicate")
    if claim.predicate_type == "https://slsa.dev/provenance/v0.2":
        return _provenance(claim, predicate, lookup(predicate, "invocation"), lookup(predicate, "materials"))
    if claim.predicate_type == "https://slsa.dev/provenance/v1":
        parameters = lookup(predicate, "buildDefinition", "externalParameters")
        inputs = lookup(predicate, "buildDefinition", "resolvedDependencies")
        return _provenance(claim, lookup(predicate, "runDetails"), parameters, inputs)
    if f"{claim.predicate_type}/".startswith("https://openvex.dev/ns/"):
        return replace(claim, type="vex", statements=parse_vex(predicate))
    return claim if claim.predicate_type == _SIGNATURE else replace(claim, type="attestation")


def _provenance(claim: Claim, run: Any, parameters: Any, inputs: Any) -> Claim:
    """Add the builder and the source, which is the build's configuration source or else its first Git input."""
    git_inputs = filter(_is_git_input, inputs or ())
    source = lookup(parameters, "configSource")
    if not lookup(source, "uri"):
        source = next(git_inputs, None)

    uri = lookup(source, "uri") or ""
    commit = lookup(source, "digest", "gitCommit") or lookup(source, "digest", "sha1") or ""
    builder = lookup(run, "builder", "id") or ""
    try:
        convert([uri, commit, builder], list[Identifier])  # A shortened value could match a policy by mistake.
    except ValidationError:
        raise ValueError("the provenance's source or builder is not ASCII text of at most 1,000 characters") from None

    # An @ or # after the host starts the name of a branch or a tag.
    repository = re.findall(r"(?:[^/]*//)?[^/]*[^@#]*", uri.removeprefix("git+"))[0].removesuffix(".git")
    return replace(claim, type="provenance", source=repository, revision=commit, builder=builder)


def _is_git_input(build_input: Any) -> bool:
    return str(lookup(build_input, "uri")).startswith("git+") or bool(lookup(build_input, "digest", "gitCommit"))
