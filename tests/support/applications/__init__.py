"""Programs that tests run in other processes, or pass to type checkers."""
