"""The web console at /ui/, rendered on the server.

The console is a client of the management API. It sends its requests to the gateway's own ASGI application with the
user's token, and has no other access to the node. See docs/decisions/0044-web-console.md.
"""
