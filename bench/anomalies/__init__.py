"""A generated audit trace with labeled attacks, on which the detection of unusual activity is measured."""
