# For type checkers, which don't see the aliases in __init__.py: `ddb.client.client` is generated/client.py.

from ddb.client.generated.client import *  # noqa: F403
