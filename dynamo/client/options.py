"""Parses and validates client options from URLs, the environment, keywords and calls.

    dynamo://host:port,host:port/bucket?r=2&w=quorum&timeout=500ms

Precedence: call argument > keyword > URL > DYNAMO_URL > default. DYNAMO_KEY names the access key
file if neither a keyword nor the URL does; key="" disables authentication.

Durations are seconds or a timedelta in Python, and need a unit in a URL. An unknown option raises
an error that suggests the closest name.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from datetime import timedelta
from difflib import get_close_matches
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

from dynamo.client.errors import ConfigurationError
from dynamo.core.base.config import SITES_MAX, check_site_name
from dynamo.core.base.credentials import NOT_SHOWN, looks_like_a_secret
from dynamo.core.base.durations import parse_duration
from dynamo.core.base.messages import ALL, DEFAULT, QUORUM
from dynamo.core.cluster.ring import BUCKET_BYTES_MAX, full_key

CONTEXT_BYTES_DEFAULT = 128 << 20
CACHE_BYTES_DEFAULT = 32 << 20
CACHE_OPTIONS = ("cache", "max_cache_bytes")  # only for the clients of a local ring
DEFAULT_PORT = 7001
DEFAULT_URL = f"dynamo://127.0.0.1:{DEFAULT_PORT}"

Level = int | str
Seconds = float | timedelta
_LEVELS = {"one": 1, "quorum": QUORUM, "all": ALL}
_TTL_MS_MAX = 1 << 53


@dataclass(frozen=True, slots=True)
class Options:
    """A client's settings. Those in PER_VIEW can be changed with `with_options`."""

    # Consistency levels: a count of replicas, DEFAULT (the ring's setting), QUORUM or ALL.
    r: int = DEFAULT
    w: int = DEFAULT
    pr: int = DEFAULT
    pw: int = DEFAULT
    sloppy: bool = True
    durable: bool = False
    # For a whole operation, including retries. Lower: more calls have unknown outcomes during a
    # failover (about 150 ms). Higher: callers wait longer for responses that never arrive.
    timeout_ms: int = 1_000
    # How many nodes are tried in sequence before an operation fails early.
    tries: int = 3
    # Whether a merged value is written back. None: only from eight siblings, and only for a
    # bucket's or client's merge function.
    write_back: bool | None = None

    seeds: tuple[str, ...] = (f"127.0.0.1:{DEFAULT_PORT}",)
    bucket: str = "default"
    codec: str = "auto"
    # Talk to this node only: its name or host:port.
    via: str = ""
    # The client's access key file, for a ring with authentication; "" for none.
    key: str = ""
    # Whether to switch to a ring of the same name that has replaced this one at its addresses.
    switch_ring: bool = True
    # How long `connect` waits for a first response; 0 for no wait.
    wait_ms: int = 0
    # Limits on the operations in flight and the bytes of their values. Beyond either, a call fails
    # immediately with Overloaded: an unbounded queue would only turn load into timeouts.
    max_in_flight: int = 10_000
    max_queued_bytes: int = 64 << 20
    # Memory budget for the contexts of reads beyond the most recent 10,000 keys.
    max_context_bytes: int = CONTEXT_BYTES_DEFAULT
    # "warn" or "raise" when a write needs an evicted context. It can be set per view.
    on_context_lost: str = "raise"
    # Whether a call that cannot reach the ring's default quorum uses the nodes that respond. It can
    # be set per view.
    always_available: bool = False
    # The only site whose nodes are used; "" for the oldest one.
    site: str = ""
    # How many sites must meet the consistency level: a count, ALL, or DEFAULT for the local one. It
    # can be set per view.
    sites: int = DEFAULT
    # Whether a put or delete ignores its caller's earlier reads. It can be set per view.
    plain_writes: bool = False
    # Whether every single-key call records its trace. It can be set per view.
    explain: bool = False
    # Calls that take longer are logged; 0 for none. Keys are omitted: they can be session ids.
    slow_call_ms: int = 250
    log_keys: bool = False


# --- single values ----------------------------------------------------------------------------


def level(name: str, value: Any) -> int:
    """Convert a consistency level (r, w, pr or pw) to its wire value."""
    if type(value) is int and value >= 1:
        return int(value)
    if isinstance(value, str):
        named = _LEVELS.get(value)
        if named is not None:
            return named
    raise ConfigurationError(
        f"{name} must be a count of at least 1, 'one', 'quorum' or 'all', not {value!r}"
    )


def site_count(name: str, value: Any) -> int:
    """Convert a number of sites to its wire value. One site is the default."""
    if value == "all":
        return ALL
    if type(value) is not int or not 1 <= value <= SITES_MAX:
        raise ConfigurationError(
            f"{name} must be a count from 1 to {SITES_MAX} or 'all', not {value!r}"
        )
    return DEFAULT if value == 1 else value


def as_seconds(duration: Seconds) -> float:
    """Convert a timedelta to seconds; a number is returned unchanged."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def seconds_ms(name: str, value: Any) -> int:
    """A duration in float seconds as whole milliseconds, at least one."""
    if isinstance(value, timedelta) and value > timedelta(0):
        value = value.total_seconds()
    if type(value) not in (int, float) or not 0 < value < math.inf:
        raise ConfigurationError(f"{name} must be seconds above 0, such as 0.5, not {value!r}")
    if value * 1000 > _TTL_MS_MAX:
        raise ConfigurationError(f"{name}={value!r} seconds exceeds the maximum duration")
    return math.ceil(float(value) * 1000)


def _maybe_seconds_ms(name: str, value: Any) -> int:
    return 0 if value is None or as_seconds(value) == 0 else seconds_ms(name, value)


def _flag(name: str, value: Any) -> bool:
    if type(value) is not bool:
        raise ConfigurationError(f"{name} must be True or False, not {value!r}")
    return value


def _maybe_flag(name: str, value: Any) -> bool | None:
    return None if value is None else _flag(name, value)


def _count(name: str, value: Any) -> int:
    if type(value) is not int or value < 1:
        raise ConfigurationError(f"{name} must be a whole number of at least 1, not {value!r}")
    return value


def _text(name: str, value: Any) -> str:
    if not isinstance(value, str):
        raise ConfigurationError(f"{name} must be a str, not {value!r}")
    return value


def _site(name: str, value: Any) -> str:
    try:
        return "" if value == "" else check_site_name(value)
    except ValueError as error:
        raise ConfigurationError(f"{name}: {error}") from None


def _reaction(name: str, value: Any) -> str:
    if value not in ("warn", "raise"):
        raise ConfigurationError(f"{name} must be 'warn' or 'raise', not {value!r}")
    return str(value)


def bucket_name(name: str, value: Any) -> str:
    """A bucket's name: text of 1 to 128 bytes in UTF-8."""
    if not isinstance(value, str):
        raise ConfigurationError(f"{name} must be a str, not {value!r}")
    try:
        size = len(value.encode())
    except UnicodeEncodeError:
        raise ConfigurationError(f"{name} {value!r} cannot be encoded as UTF-8") from None
    if not 1 <= size <= BUCKET_BYTES_MAX:
        raise ConfigurationError(
            f"{name} must have 1 to {BUCKET_BYTES_MAX} bytes; {value[:20]!r} has {size}"
        )
    return value


def bucket_prefix(name: Any) -> bytes:
    """Validate a bucket's name, and return the prefix of its full keys."""
    return full_key(bucket_name("bucket", name).encode(), b"")


# --- values from text -------------------------------------------------------------------------


def _level_text(name: str, text: str) -> int:
    return level(name, int(text) if text.isdecimal() else text)


def _sites_text(name: str, text: str) -> int:
    return site_count(name, int(text) if text.isdecimal() else text)


def _flag_text(name: str, text: str) -> bool:
    if text not in ("true", "false", "1", "0", "yes", "no"):
        raise ConfigurationError(f"{name} must be true or false, not {text!r}")
    return text in ("true", "1", "yes")


def _count_text(name: str, text: str) -> int:
    return _count(name, int(text) if text.isdecimal() else text)


def _duration_text(name: str, text: str) -> int:
    try:
        seconds = parse_duration(text, needs_unit=True)
    except ValueError:
        raise ConfigurationError(
            f"{name}={text!r} is not a duration: use a number above 0 and a unit, such as 500ms. "
            "The units are ms, s, m, h and d"
        ) from None
    # 9ms is 0.009000000000000001 seconds, which would be rounded up to 10 ms.
    return seconds_ms(name, round(seconds, 9))


def _maybe_duration_text(name: str, text: str) -> int:
    return 0 if text == "0" else _duration_text(name, text)


# name -> (field of Options, parser for Python values, parser for URL text or None if keyword-only)
_Reader = Callable[[str, Any], Any]
_OPTIONS: dict[str, tuple[str, _Reader, Callable[[str, str], Any] | None]] = {
    "r": ("r", level, _level_text),
    "w": ("w", level, _level_text),
    "pr": ("pr", level, _level_text),
    "pw": ("pw", level, _level_text),
    "sites": ("sites", site_count, _sites_text),
    "sloppy": ("sloppy", _flag, _flag_text),
    "durable": ("durable", _flag, _flag_text),
    "always_available": ("always_available", _flag, _flag_text),
    "timeout": ("timeout_ms", seconds_ms, _duration_text),
    "tries": ("tries", _count, _count_text),
    "write_back": ("write_back", _maybe_flag, _flag_text),
    "plain_writes": ("plain_writes", _flag, _flag_text),
    "explain": ("explain", _flag, _flag_text),
    "slow_call": ("slow_call_ms", _maybe_seconds_ms, _maybe_duration_text),
    "log_keys": ("log_keys", _flag, _flag_text),
    "bucket": ("bucket", bucket_name, None),
    "codec": ("codec", _text, _text),
    "site": ("site", _site, _site),
    "via": ("via", _text, _text),
    "key": ("key", _text, _text),
    "switch_ring": ("switch_ring", _flag, _flag_text),
    "wait": ("wait_ms", _maybe_seconds_ms, _duration_text),
    "max_in_flight": ("max_in_flight", _count, _count_text),
    "max_queued_bytes": ("max_queued_bytes", _count, _count_text),
    "max_context_bytes": ("max_context_bytes", _count, _count_text),
    "on_context_lost": ("on_context_lost", _reaction, _reaction),
}
PER_VIEW = (
    "r",
    "w",
    "pr",
    "pw",
    "sites",
    "sloppy",
    "durable",
    "always_available",
    "timeout",
    "tries",
    "write_back",
    "plain_writes",
    "explain",
    "on_context_lost",
)


def _unknown(name: str, known: list[str]) -> ConfigurationError:
    if name in CACHE_OPTIONS:
        return ConfigurationError(
            f"{name} is an option only of dynamo.local(nodes=1).client(), and of web backends "
            "whose location is a directory"
        )
    if name in ("host", "hosts", "port", "address", "seeds"):
        return ConfigurationError(
            f"unknown option {name!r}: addresses belong in the URL, as in "
            "dynamo.connect('dynamo://HOST:PORT,HOST:PORT')"
        )
    close = get_close_matches(name, known, 1, 0.5)
    guess = f"; did you mean {close[0]!r}?" if close else "."
    return ConfigurationError(f"unknown option {name!r}{guess} Options are: {', '.join(known)}")


def with_keywords(options: Options, given: Mapping[str, Any]) -> Options:
    """`options` changed by keywords of `connect`; None leaves the option as it is."""
    fields: dict[str, Any] = {}
    for name, value in given.items():
        if name not in _OPTIONS:
            raise _unknown(name, list(_OPTIONS))
        if value is not None:
            field, read, _ = _OPTIONS[name]
            fields[field] = read(name, value)
    return replace(options, **fields) if fields else options


def take_codec(given: dict[str, Any]) -> Any:
    """Remove and return the `codec` keyword, which applies to the client's own bucket.

    "pickle" stays in the options, so that opting in covers every bucket of the client.
    """
    return "pickle" if given.get("codec") == "pickle" else given.pop("codec", None)


def take_cache_options(given: dict[str, Any]) -> tuple[bool | None, int]:
    """Remove and return the keywords `cache`, or None if it is not set, and `max_cache_bytes`."""
    cache, size = (given.pop(name, None) for name in CACHE_OPTIONS)
    size = CACHE_BYTES_DEFAULT if size is None else _count("max_cache_bytes", size)
    return _maybe_flag("cache", cache), size


def for_view(options: Options, given: Mapping[str, Any]) -> Options:
    """Apply the arguments of `with_options`. Connection-level options are rejected."""
    for name in given:
        if name not in PER_VIEW:
            if name in _OPTIONS:
                raise ConfigurationError(
                    f"{name} can only be set when connecting, not by with_options. "
                    f"Options here are: {', '.join(PER_VIEW)}"
                )
            raise _unknown(name, list(PER_VIEW))
    return with_keywords(options, given)


# --- URLs -------------------------------------------------------------------------------------


def is_address(location: str) -> bool:
    """Whether a location is a URL or host:port, even a mistyped one, rather than a directory."""
    return "://" in location or ":" in location.partition("/")[0]


def parse_url(url: str) -> Options:
    """Parse the options in a URL. Raises ConfigurationError if it is invalid."""
    if not isinstance(url, str):
        raise ConfigurationError(f"the URL must be a str, not {type(url).__name__}")
    try:
        return _parse_url(url)
    except ConfigurationError:
        if not looks_like_a_secret(url.partition("key=")[2]):
            raise
    raise ConfigurationError(f"the URL has an invalid key option. {NOT_SHOWN}")


def _parse_url(url: str) -> Options:
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise ConfigurationError(f"{url!r} is not a valid URL: {error}") from None
    if parts.scheme == "dynamos":
        raise ConfigurationError(
            f"{url!r}: use dynamo:// with an access key (?key=FILE or DYNAMO_KEY), which "
            "encrypts all traffic"
        )
    if parts.scheme != "dynamo":
        raise ConfigurationError(
            f"{url!r} is not a dynamo URL: write dynamo://host:port,host:port/bucket?r=2&timeout=1s"
        )
    if parts.fragment or "@" in parts.netloc:
        raise ConfigurationError(f"{url!r}: a dynamo URL cannot have a user, password or #fragment")
    fields: dict[str, Any] = {"seeds": _seeds(url, parts.netloc)}
    bucket = unquote(parts.path.removeprefix("/"))
    if bucket:
        fields["bucket"] = bucket_name("bucket", bucket)
    fields.update(_query(parts.query))
    return replace(Options(), **fields)


def _query(query: str) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    known = [name for name, (_, _, from_text) in _OPTIONS.items() if from_text is not None]
    # Programs append "?option" to the URL of an embedded ring, which already has its key there.
    for name, text in parse_qsl(query.replace("?", "&"), keep_blank_values=True):
        field, _, read = _OPTIONS.get(name, ("", None, None))
        if read is None:
            raise _unknown(name, known)
        if field in fields:
            raise ConfigurationError(f"option {name!r} is given twice in the URL")
        fields[field] = read(name, text)
    return fields


def _seeds(url: str, netloc: str) -> tuple[str, ...]:
    seeds = tuple(dict.fromkeys(address(p.strip()) for p in netloc.split(",") if p.strip()))
    if not seeds:
        raise ConfigurationError(f"{url!r} has no node address: use dynamo://host:port")
    return seeds


def address(text: str) -> str:
    """Return host:port, adding the default port if needed. IPv6 hosts need brackets."""
    host, colon, port = text.rpartition(":")
    if not colon or text.endswith("]"):
        host, port = text, str(DEFAULT_PORT)
    if ":" in host and not (host.startswith("[") and host.endswith("]")):
        raise ConfigurationError(f"{text!r}: write an IPv6 address in brackets, [::1]:7001")
    if not host or not port.isdecimal() or not 1 <= int(port) <= 65535:
        raise ConfigurationError(f"{text!r} is not host:port with a port from 1 to 65535")
    return f"{host}:{int(port)}"


def resolve(url: str | None, environ: Mapping[str, str], keywords: Mapping[str, Any]) -> Options:
    """Return a new client's options. Keywords override the URL, which overrides DYNAMO_URL."""
    options = parse_url(url or environ.get("DYNAMO_URL") or DEFAULT_URL)
    if not options.key:
        options = replace(options, key=environ.get("DYNAMO_KEY", ""))
    return with_keywords(options, keywords)
