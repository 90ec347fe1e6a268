"""Programs that a contributor runs, as in `python -m tests.tools.generate_aio`."""
