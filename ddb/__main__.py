"""`python -m ddb` is the command line, and `python -m ddb node` and `python -m ddb registry` are the servers."""

import signal
import sys


def main() -> int:
    """Run what the arguments say, and return the exit code. The imports are inside, so that Ctrl-C during them ends
    quietly."""
    try:
        signal.signal(signal.SIGINT, signal.default_int_handler)  # which the background of a script ignores
        if sys.argv[1:2] == ["node"]:
            import ddb.node

            return ddb.node.main(sys.argv[2:])
        if sys.argv[1:2] == ["registry"]:
            import ddb.registry

            return ddb.registry.main(sys.argv[2:])
        import ddb.tools.cli.main

        return ddb.tools.cli.main.main()
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
