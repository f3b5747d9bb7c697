"""Tests of ddb/service/."""
