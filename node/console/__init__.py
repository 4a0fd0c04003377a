"""The frame of the web console at /ui/, which is rendered on the server. Features have the pages.

The console is a client of the management API. It sends its requests to the gateway's own ASGI application with the
user's token, and has no other access to the node (decision 44).
"""
