"""The command line, `python -m ddb`.

Begin with main.py. `GROUPS` in arguments.py names the file of each command, and console.py prints results and errors.
shell.py runs the same commands one after another.
"""
