"""Mutation fuzzing of everything that parses external input.

    python -m tests.fuzz list                          list the targets
    python -m tests.fuzz run --inputs 5M               all targets, with a table of results
    python -m tests.fuzz run peers --inputs 200k       sequences of peer messages to a node

A *target* reads bytes and may reject them only in the way that its callers expect. Any other
exception is a finding, and so is accepted input that does not round-trip, or an input that hangs.
The results also show the slowest input and memory growth. Findings are saved in `found.jsonl`,
which the ordinary test run replays.
"""
