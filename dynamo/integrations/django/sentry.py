"""Keeps Sentry's cache spans, which sentry-sdk 3 enables by default, from breaking the cache.

After Django has created a backend, Sentry parses its LOCATION as a URL with one host, and raises an
error if it has several. Django's own checks create every backend, so even `manage.py check` would
fail before it could name the remedy. Sentry skips a list.
"""

from __future__ import annotations

import sys

from django.conf import settings


class RewrittenLocation(list[str]):
    """A list that has replaced a LOCATION which Sentry cannot parse."""


def cannot_parse(location: object) -> bool:
    """Whether Sentry is set up to parse this LOCATION, and would raise an error."""
    caching = sys.modules.get("sentry_sdk.integrations.django.caching")
    is_enabled = getattr(caching, "should_enable_cache_spans", None)
    if not (isinstance(location, str) and "://" in location and is_enabled and is_enabled()):
        return False
    try:
        sys.modules["urllib3.util"].parse_url(location)  # Sentry has imported it
    except ValueError:
        return True
    return False


def rewrite_location(location: object) -> None:
    """Put a LOCATION in a list, in the settings, if Sentry would otherwise fail on it."""
    if cannot_parse(location):
        for config in settings.CACHES.values():
            if config.get("LOCATION") == location:
                config["LOCATION"] = RewrittenLocation([config["LOCATION"]])
