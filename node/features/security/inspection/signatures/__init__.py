"""The verification of cosign, Sigstore and Notation signatures."""
