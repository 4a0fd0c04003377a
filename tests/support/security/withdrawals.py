"""Builds the records of VEX withdrawals, for tests that run no verification."""

import msgspec

from consensus.state.commands.resources import WriteResources
from consensus.state.read.view import ReadTxn
from node.features.security.inspection.model import Claim, VexStatement
from node.features.security.scanning.kinds import Signers
from node.features.security.scanning.signatures import signer_ids
from node.features.security.scanning.suppression.withdrawals import missing_writes
from tests.support.security.signing import SigningKey

SIGNERS = Signers(public_keys=(SigningKey().public_pem,))
SOURCE_SPEC = {"repositories": ["team/**"], "signers": msgspec.to_builtins(SIGNERS)}
WITHDRAWAL = VexStatement(("CVE-2030-0001",), "affected", time_ms=1000)


def record_withdrawal(txn: ReadTxn, digest: str) -> WriteResources:
    """Return the command that records WITHDRAWAL for an image. A VexSource with SOURCE_SPEC must exist."""
    claim = Claim(
        type="vex",
        format="sigstore-bundle",
        subjects=(digest,),
        signers=tuple(signer_ids(SIGNERS)),
        identity="vendor",
        statements=(WITHDRAWAL,),
    )
    return WriteResources(tuple(missing_writes(txn, [claim])))
