"""The load engine behind `dynamo bench` and the suites in the repository's `bench` folder.

    target       one benchmark of a ring: load, measure, check and clean up
    goal         the verdict on a latency goal, and the search for the highest rate
    results      statistics, tables, plots and the HTML report
    engine       open and closed loops, worker processes and the data check
    workloads    operation mixes, key distributions and values

Each part imports only from those below it.
"""
