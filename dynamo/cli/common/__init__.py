"""Code shared by all commands: options, exit codes, output and node queries.

Start with `shared` (the command decorator and `Shell`), then `show` (formatting) and `survey`
(collecting the status of every node).
"""
