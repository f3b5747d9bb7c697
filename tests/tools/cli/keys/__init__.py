"""Tests of ddb/tools/cli/keys/."""
