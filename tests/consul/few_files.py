"""The command line, in a process that may open only 200 files."""

import resource
import sys

from ddb.cli.main import main

if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))
    sys.exit(main())
