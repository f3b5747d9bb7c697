"""Tests of ddb/local/."""
