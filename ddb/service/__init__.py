"""What clients may ask of a node."""
