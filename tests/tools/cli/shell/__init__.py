"""Tests of ddb/tools/cli/shell/."""
