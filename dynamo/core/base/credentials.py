"""Recognizes a credential that was given in place of its file, so that errors can omit it."""

from __future__ import annotations

import re

NOT_SHOWN = (
    "The path is not shown, because it looks like the secret itself: save that in a file, and give "
    "the file's path"
)


def looks_like_a_secret(path: str) -> bool:
    """Whether a path ends with a secret file's contents, a secret, a token or a private key."""
    if re.search(r'"secret"|PRIVATE KEY-----|[0-9a-f]{64}$', path):
        return True
    # Z85 has 40 characters, but URL decoding and path normalization can change or remove some.
    key = re.search(r"(?:^|[/\\])([\w.:+=^!/*?&<>()\[\]{}@%$# \ufffd-]{34,40})$", path)
    return key is not None and not path.endswith(".key") and sum(map(str.isupper, key[1])) > 4
