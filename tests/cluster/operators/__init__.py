"""A seeded search for combinations of faults and operators' actions that split or stop a cluster (tests/README.md)."""
