"""The health checks of `AdminClient.health`, and of `dynamo status`, `health` and `doctor`.

collect      queries the nodes
findings     the input and output of a check
checks       the list of all checks; others are in the modules named `*_checks`
verdict      reduces the findings to one level and a summary
report       waits for a healthy ring, and defines the public result types
"""
