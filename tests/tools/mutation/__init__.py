"""Mutation testing: how many small bugs in the core do the tests detect?

`python -m tests.tools.mutation --help` lists the options. mutmut generates the mutants, and does
not mutate constants or properties. Its own runner is not used, because it has no seeded sample, and
selects tests by function rather than by line.

1. The tests run without a mutant, which records the lines and the CPU time of each.
   `build/mutation` caches this for each test file, until that file or a module that is not a test
   changes.
2. The tests that count are those in `tests/core`, `tests/client` and `tests/admin`. Left out are
   those that are marked `net` or `slow`, start a process, run a whole simulator seed, or take more
   than 2 CPU seconds.
3. For each mutant, a fork replaces the function in memory. No source file is changed.
4. The fork runs the tests that reach the changed statement, until one fails or takes 10 CPU
   seconds. Those of the mutant's package come first, and then the cheapest. It runs only as many as
   took `--seconds` in step 1, so the score is a lower bound.
"""
