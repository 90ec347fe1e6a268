"""Suggestions for a command that does not exist."""

from __future__ import annotations

from difflib import get_close_matches

# Commands that users know from other tools, by the command to suggest instead.
GUESSES = {
    "status": (
        *("info", "nodes", "node list", "node ls", "node show", "node status"),
        *("cluster list", "cluster ls", "cluster show", "cluster status", "cluster info"),
    ),
    "scan": ("list", "ls", "keys *"),
    "put": ("set",),
    "delete": ("del", "rm"),
    "touch": ("expire",),
    "docs": ("man", "manual"),
    "config init": ("init", "cluster init", "node init"),
    "node start": ("start", "serve", "server"),
    "node stop": ("stop",),
    "cluster join": ("join", "node add", "node join", "cluster add"),
    "cluster leave": ("leave", "node leave", "node decommission"),
    "cluster remove": ("node remove",),
}


def unknown_command(path: str, word: str, known: list[str]) -> str:
    """Return the error for `word` after the group `path`, whose commands are `known`."""
    if word.startswith("-"):
        return f"options must follow the command: {path} COMMAND {word}"
    typed = f"{path} {word}"
    close = [f"'dynamo {name}'" for name in GUESSES if typed.partition(" ")[2] in GUESSES[name]]
    close = close or get_close_matches(word, known, 2, 0.65)
    guess = f"did you mean {' or '.join(close)}?" if close else f"available: {', '.join(known)}"
    return f"there is no command '{typed}'; {guess}"
