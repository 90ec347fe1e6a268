"""`compare`: paired comparison of two checkouts or two results."""
