"""Tests of ddb/cli."""
