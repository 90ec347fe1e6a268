"""Mutation testing: how many small bugs in the core do the tests detect?

`python -m tests.support.mutation --help` lists the options, and `dynamo/docs/internals/testing.md`
describes the method.
"""
