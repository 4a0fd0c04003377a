"""Immutable tags, tag naming rules and quotas. The state machine enforces them (see `consensus.state.rules`)."""

from node.features.lifecycle.rules.api import get_repository_rules, list_quotas
from node.features.lifecycle.rules.controller import CONTROLLER
from node.features.lifecycle.rules.kinds import KINDS
from node.management.feature import Feature

FEATURE = Feature(kinds=KINDS, controllers=(CONTROLLER,), operations=(list_quotas, get_repository_rules))
