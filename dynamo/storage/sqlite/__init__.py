"""The SQLite engine, which needs only the standard library. Start reading at `database`."""
