"""The cost of nightly backups."""
