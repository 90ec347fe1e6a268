"""Redis's key patterns: `*`, `?`, `[abc]`, `[^a-c]`, and a backslash before a literal character."""

from __future__ import annotations

import re

# As in Redis, any character can end a range, even `]` or a backslash.
_TOKEN = re.compile(
    r"\\(?P<escaped>.)|\[(?P<negated>\^?)(?P<set>(?:\\.|[^]]-.|[^]])*)\]?|.", re.DOTALL
)
_MEMBER = re.compile(r"\\(.)|(.)-(.)|(.)", re.DOTALL)


def escape(text: str) -> str:
    """Return a pattern that matches only this text."""
    return re.sub(r"([\\*?[])", r"\\\1", text)


class Pattern:
    """A compiled pattern. Every key that it matches starts with `prefix`."""

    def __init__(self, pattern: str) -> None:
        self.prefix, is_literal = "", True
        parts = [""]  # the expressions between the stars
        for token in _TOKEN.finditer(pattern):
            if token[0] == "*":
                parts.append("")
            elif token[0] == "?" or token["set"] is not None:
                parts[-1] += "." if token[0] == "?" else _set(token["set"], bool(token["negated"]))
            else:
                literal = token["escaped"] or token[0]
                parts[-1] += re.escape(literal)
                self.prefix += literal * is_literal
                continue
            is_literal = False
        self.is_bounded = len(parts) == 1  # it has no star
        # Atomic groups keep a pattern with many stars from taking exponential time.
        middle = "".join(f"(?>.*?{part})" for part in parts[1:-1])
        last = "" if self.is_bounded else f".*{parts[-1]}"
        self._regex = re.compile(parts[0] + middle + last, re.DOTALL)

    def matches(self, key: str) -> bool:
        return self._regex.fullmatch(key) is not None


def _set(members: str, is_negated: bool) -> str:
    ranges = "".join(
        "-".join(map(re.escape, sorted((low, high)))) if low else re.escape(escaped or single)
        for escaped, low, high, single in _MEMBER.findall(members)
    )
    if not ranges:
        return "." if is_negated else "(?!)"
    return f"[{'^' * is_negated}{ranges}]"
