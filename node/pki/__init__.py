"""Certificates and TLS.

`ca` is the small certificate authority that a cluster keeps for its members. `peer_tls` sets up mutual TLS between
members, and `tls` loads the certificate that the registry presents to clients. Both follow their files through
`reloading`. `credentials` locates a member's files, and `certificates` validates their contents.
"""
