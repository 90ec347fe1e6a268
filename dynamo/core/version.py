"""The version of this package, stated here and nowhere else. It rises with whatever changes."""

VERSION = "0.4.0"
FIRST_VERSION = "0.1.0"  # whose nodes do not tell theirs
