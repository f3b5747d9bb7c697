"""Tests of ddb/client/aio/outages/."""
