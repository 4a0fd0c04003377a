"""The console with the pages of this package and of all features."""

from node.console.app import Console
from node.features.identity.access.sessions import get_identity
from node.features.loaded import KINDS, PAGES
from node.pages import images, operations, overview, repositories, security

CONSOLE = Console(
    (overview.PAGES, repositories.PAGES, images.PAGES, security.PAGES, operations.PAGES, *PAGES),
    get_identity,
    {kind.name: kind.title for kind in KINDS},
)
