"""The fork server in processes.py imports these modules once, so that the processes it starts don't have to."""

import importlib
import pkgutil

import ddb.client.generated
import ddb.tools
from ddb.process import own_code

for name in ("encodings.idna", "ddb.node", "ddb.registry", "ddb.client.transport.tls"):
    importlib.import_module(name)
for package in (ddb.client.generated, ddb.tools):
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        importlib.import_module(module.name)
own_code.keep()
