"""Serialization of Python values.

Start with `codec`. `values` is the default codec, `models` adds Pydantic support, and `pickling` is
the opt-in pickle codec.
"""
