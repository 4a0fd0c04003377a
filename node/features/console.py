"""The web console with the pages of all enabled features. Unlike `loaded`, it needs the extra `server`."""

from node.console.app import Console
from node.features.identity.access.sessions import get_identity
from node.features.loaded import KINDS, PAGES

CONSOLE = Console(PAGES, get_identity, {kind.name: kind.title for kind in KINDS})
