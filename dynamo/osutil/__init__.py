"""Helpers for the operating system, which every layer but the core may use. They are internal.

fsync        file operations that survive a power failure
file_owners  the owner, group and mode of new files
textfile     the encodings of text files
log_queue    standard output and error that never block a server
"""
