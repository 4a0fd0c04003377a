"""Admission policies, which decide whether an image can be pulled or promoted."""
