"""The features of the management plane, one package each.

Each package defines `FEATURE` in `feature.py`, and `node.features.enabled` lists them.
See docs/contributing/add-a-feature.md.
"""
