"""The simulated ring of application tests, with real clients on a virtual clock."""
