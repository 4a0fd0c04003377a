"""The conversion of OSV advisories into feeds, and the matching of packages against them."""
