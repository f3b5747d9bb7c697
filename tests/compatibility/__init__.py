"""The two promises: programs of every release keep working, and their data keeps opening."""
