"""`ddb shell` (shell.py), and completion for it and for the system's shells (completion.py)."""
