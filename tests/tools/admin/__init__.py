"""Tests of ddb/operations."""
