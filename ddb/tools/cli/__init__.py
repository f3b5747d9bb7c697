"""The command line, `python -m ddb`.

Begin with main.py. `GROUPS` in arguments.py names the file of each command, and console.py prints results and errors.
calls.py fetches results that come in pages. shell.py runs the same commands one after another.
help_text.py renders `--help`.
"""
