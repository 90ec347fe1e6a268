"""Mutation testing: how many small bugs in the core do the tests detect?

`python -m tests.tools.mutation --help` lists the options, and `dynamo/docs/internals/testing.md`
describes the method.
"""
