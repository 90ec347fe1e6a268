"""Serialization of Python values.

Start with `codec`. `values` is the default codec, and `pickling` is the opt-in pickle codec.
`typed` converts the values of a typed bucket, with `models` for Pydantic.
"""
