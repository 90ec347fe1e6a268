"""Code shared by all commands: options, exit codes and output.

Start with `shared` (the command decorator and `Shell`), then `show` (terminal output).
"""
