"""Resources: the cluster-wide configuration, stored in the log as `(kind, name, spec, version)`.

This package defines what a kind is, validates documents, encrypts their secret fields and proposes the changes. The
table is in `consensus.state.apply.resources`, and the kinds themselves belong to the packages in `node.features`.
"""
