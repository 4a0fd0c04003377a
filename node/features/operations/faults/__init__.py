"""Reversible faults that failover drills inject into a live cluster. `node.runtime.faults` makes them take effect."""

from node.features.operations.faults import api, member
from node.management.feature import Feature

FEATURE = Feature(controllers=(member.CONTROLLER,), operations=(api.inject_fault, api.clear_fault, api.list_faults))
