"""The version of ddb."""

__version__ = "6.0.0"
OLDEST_PEER = "5.9.0"  # nodes and clients refuse a node of an older release (cluster/upgrades.py)
TOO_OLD = f"runs a release before {OLDEST_PEER}: stop all older nodes, then restart them with ddb {__version__}"
