"""The periodic verification of every stored blob against its digest."""
