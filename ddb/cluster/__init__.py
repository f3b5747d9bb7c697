"""Who belongs to the cluster. Nothing here knows keys."""
