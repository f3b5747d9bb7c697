"""Tests of ddb/client/aio/queues/."""
