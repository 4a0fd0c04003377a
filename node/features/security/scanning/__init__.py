"""Scans of images, and the verification of signatures. docs/explanation/scanning.md describes the design."""

from node.features.security.scanning import planner, worker
from node.features.security.scanning.api import get_scan, request_scan, search_contents
from node.features.security.scanning.kinds import EXCEPTION, EXTERNAL_SCANNER, SCAN_POLICY, VEX_SOURCE
from node.management.feature import Feature

FEATURE = Feature(
    kinds=(SCAN_POLICY, EXTERNAL_SCANNER, EXCEPTION, VEX_SOURCE),
    controllers=(planner.CONTROLLER, worker.CONTROLLER),
    operations=(get_scan, request_scan, search_contents),
)
