"""Rings for tests, by kind. `dynamo/docs/internals/contributing.md` says which to use."""
