"""Tests of ddb/client/aio/views/."""
