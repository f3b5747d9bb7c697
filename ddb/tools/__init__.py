"""Everything that only people and tests run. No server imports anything from here.

- cli/: the command line. Begin with cli/main.py.
- admin/: the work behind `ddb status`, `doctor`, `restore` and `recover`.
- local/: a cluster on this machine, for `ddb up` and `ddb.testing`.
- consul/: a gateway that speaks Consul's API.
- sim/: the simulator, which runs a whole cluster from one seed.
- verify/: the linearizability checker.
"""
