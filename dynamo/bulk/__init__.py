"""Import, export, rollback and salvage."""
