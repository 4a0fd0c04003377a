"""The enforcement of immutable tags, tag naming rules and quotas while commands are applied."""
