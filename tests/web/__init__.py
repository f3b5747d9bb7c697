"""Tests of the dashboard, in a real browser, on real clusters."""
