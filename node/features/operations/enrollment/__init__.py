"""Creating and joining a cluster: its CA, join tokens, the renewal of member certificates and the rotation of the CA.

A node that is not a member yet runs `new_node`, either in `waiting` or in a command. It sends the requests of
`protocol` to the peer API port of a member, whose gateways run `join`. Every member runs `renewal`.
"""
