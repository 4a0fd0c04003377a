"""The cluster's own CA: join tokens, the renewal of member certificates, and the rotation of the CA.

Gateways serve `join.serve_join` on the peer API port, and the maintenance process of every member runs `renewal`.
"""
