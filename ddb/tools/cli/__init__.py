"""The command line, `python -m ddb`.

Begin with main.py. `GROUPS` in arguments.py names the file of each command, and console.py prints results and errors.
calls.py fetches results that come in pages, and help_text.py renders `--help`. The folders have the commands, by
subject.
"""
