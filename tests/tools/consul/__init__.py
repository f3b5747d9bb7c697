"""Tests of the Consul front."""
