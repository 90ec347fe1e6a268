"""The package version, defined only here. It increases with every release."""

VERSION = "0.10.0"
FIRST_VERSION = "0.1.0"  # its nodes do not report a version
