"""Makes the import fail as it does where the package is not installed."""

raise ModuleNotFoundError("No module named 'rocksdict'", name="rocksdict")
