"""The base class of the sections of the configuration file."""

import msgspec


class ConfigSection(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A section of the configuration file. A key that is not one of its fields is an error."""
