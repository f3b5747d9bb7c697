"""Tests of ddb/tools/cli/queues/."""
