"""`python -m ddb` is the command line, and `python -m ddb node` and `python -m ddb registry` are the servers."""

import gc
import signal
import sys


def main() -> int:
    """Run the command that the arguments name, and return its exit code.

    The imports are inside the `try`, so that Ctrl-C while they load prints no traceback.
    """
    try:
        # A background job of a shell script inherits SIGINT as ignored. Make it raise KeyboardInterrupt again.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        # A daemon may pass SIGCHLD on as ignored. The system would then discard the exit codes of ddb's children.
        if hasattr(signal, "SIGCHLD"):  # Windows lacks it
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        if sys.argv[1:2] == ["node"]:
            import ddb.node

            return ddb.node.main(sys.argv[2:])
        if sys.argv[1:2] == ["registry"]:
            import ddb.registry

            return ddb.registry.main(sys.argv[2:])
        # Modules live until the process ends. Keep the garbage collector from searching them, now and at the exit.
        gc.disable()
        import ddb.tools.cli.main

        gc.freeze()
        gc.enable()
        code = ddb.tools.cli.main.main()
        gc.freeze()  # the modules of the command itself
        return code
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
