"""Work with other registries: the pull-through cache, mirrors, import and export."""
