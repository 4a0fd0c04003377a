"""The lab's errors. Each message is written for the user at the terminal, and suggests a fix if one is known.

LabError
├── TopologyError           the topology, or a change to it, is invalid
├── NamespacesUnavailable   this machine or user cannot create network namespaces
├── ForwarderError          the packet forwarder could not be compiled, exited or rejected a command
├── FaultUnavailable        a fault needs a tool or a permission that this lab lacks
└── LabStateError           a lab is not running, is already running, or did not become ready
"""

from __future__ import annotations


class LabError(Exception):
    """The base class of all lab errors."""


class TopologyError(LabError):
    """The topology, or a change to it, is invalid. The message gives the location and the expected value."""


class NamespacesUnavailable(LabError):
    """Network namespaces cannot be created on this machine or by this user. The message gives the reason."""


class ForwarderError(LabError):
    """The packet forwarder could not be compiled, exited or rejected a command."""


class FaultUnavailable(LabError):
    """A fault needs a tool or a permission that this lab lacks. The message names it."""


class LabStateError(LabError):
    """The operation cannot proceed, for example because a lab is not running, is already running or is not ready."""
