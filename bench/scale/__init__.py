"""`scale`: cost by number of nodes and by number of keys."""
