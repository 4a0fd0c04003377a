"""The extension points of the management plane: API operations, the services that they use, and features.

The packages in `node.features` declare operations with these types, and `node.api.management` serves them over HTTP.
The CLI imports the same declarations, so nothing here may import a web framework.
"""
