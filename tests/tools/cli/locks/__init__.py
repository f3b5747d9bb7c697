"""Tests of ddb/tools/cli/locks/."""
