"""Tests of ddb/verify."""
