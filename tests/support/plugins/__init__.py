"""The pytest plugins that `tests/conftest.py` and the scripts in `.ci` load."""
