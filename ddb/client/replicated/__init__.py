"""The parts of a replicated object that do no I/O. aio/replicated/replicated.py has the rest.

Begin with user_class.py, which makes a state machine of a program's own class. local_copy.py applies the calls to it.
typed_json.py stores Python's types as JSON, and isolation.py keeps clocks and random numbers out of commands.
legacy_arguments.py serves objects that were created before 6.0, and private_names.py classes that were renamed.
"""
