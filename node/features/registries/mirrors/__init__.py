"""Mirrors, which copy images to other registries as they are pushed."""

from node.features.registries.mirrors.controller import CONTROLLER
from node.features.registries.mirrors.kind import MIRROR
from node.features.registries.mirrors.status import list_mirrors, mirror_report
from node.management.feature import Feature

FEATURE = Feature(kinds=(MIRROR,), controllers=(CONTROLLER,), operations=(list_mirrors,), peer_calls=(mirror_report,))
