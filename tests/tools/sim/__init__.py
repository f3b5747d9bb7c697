"""Tests of ddb/sim."""
