"""Starting, filling and monitoring the stores that the suites measure."""
