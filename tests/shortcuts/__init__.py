"""The safety rules hold on every shortcut, and not only on the general path.

A shortcut repeats the conditions of the path that it skips, so a test of one proves nothing about
the other. Each test here runs once for every path in `paths.py`. It checks the result, and that the
shortcut was taken, or was offered the request and declined it.
"""
