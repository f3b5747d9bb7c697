"""Tests of ddb/activity."""
