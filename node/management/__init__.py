"""The extension points of the management plane: API operations and their services, controllers, and hooks.

The packages in `node.features` declare operations with these types, and `node.api.management` serves them over HTTP.
The CLI imports the same declarations, so nothing here may import a web framework.
"""
