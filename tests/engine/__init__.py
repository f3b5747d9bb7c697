"""Tests of ddb/engine/."""
