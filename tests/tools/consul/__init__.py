"""Tests of the Consul gateway."""
