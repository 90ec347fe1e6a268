"""A single run: generating its scenario, checking and reporting the result, and shrinking.

Start with `simulation`, then read `profiles`.
"""
