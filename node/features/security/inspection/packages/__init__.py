"""The catalogers, which list the packages in layers, and the reading and writing of SBOMs."""
