"""Keys that URL encoding or a proxy could change."""

KEYS = [
    *("a/b", "/", "//a/", "..", ".", "../../x", "a b+c", "%2F", "%", "?#&=", "ü😀", "line\nbreak"),
    *("-", "b64:AAH/", "int:1", "groups/g/keys/k", b"\xff\x00\xfe", "k" * 1024),
]
