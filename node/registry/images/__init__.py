"""Reading images from the replicated state: what a manifest is, and how manifests are related.

`queries` returns single edges, `graph` follows them within limits, `manifests` classifies a manifest for decisions, and
`description` describes one for people.
"""
