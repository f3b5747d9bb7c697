"""Tests of ddb/tools/cli/cluster/."""
