"""The features of the management plane, one package each.

Each package defines `FEATURE` in `feature.py`, and `node.features.enabled` lists them.
See docs/development/add-a-feature.md.
"""
