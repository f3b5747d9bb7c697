"""The service answers clients. Begin with handlers.py, which names the handler of each operation."""
