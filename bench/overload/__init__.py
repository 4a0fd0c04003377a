"""Bursts, lasting overload and cold rollouts, with work that arrives on a schedule."""
