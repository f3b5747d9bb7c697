"""What clients may ask of a node. Begin with handlers.py, which names the handler of each operation."""
