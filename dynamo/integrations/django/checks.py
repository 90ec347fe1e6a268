"""Django system checks. Importing this module registers them."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core import checks
from django.utils.module_loading import import_string

from dynamo.client.errors import ConfigurationError
from dynamo.integrations.cache_errors import OPTION
from dynamo.integrations.connections import Location, joined
from dynamo.integrations.django import sentry
from dynamo.integrations.sessions import check_separation, log

APP = "dynamo.integrations.django"
CACHE_ENGINES = [f"django.contrib.sessions.backends.{name}" for name in ("cache", "cached_db")]


class CheckedStore:
    """The base class of the session stores to which these checks apply."""


class CheckedCache:
    """The base class of the cache backends to which these checks apply."""


def check_session_bucket(**options: Any) -> list[checks.CheckMessage]:
    """Report a session engine that refuses to start without DYNAMO_SESSION_BUCKET."""
    try:
        with suppress(ImportError, AttributeError):  # Django reports a wrong SESSION_ENGINE itself
            if issubclass(import_module(settings.SESSION_ENGINE).SessionStore, CheckedStore):
                require_session_bucket()
    except ConfigurationError as error:
        return [checks.Error(str(error), id="dynamo.E001")]
    return []


def check_session_cache(**options: Any) -> list[checks.CheckMessage]:
    """Warn if sessions are stored in a cache that ignores failures."""
    alias = settings.SESSION_CACHE_ALIAS
    config = settings.CACHES.get(alias, {})
    if not config.get("OPTIONS", {}).get(OPTION):
        return []
    try:
        backend = import_string(config.get("BACKEND", ""))
        bases = import_module(settings.SESSION_ENGINE).SessionStore.__mro__
    except ImportError, AttributeError:
        return []  # Django reports these itself
    if not issubclass(backend, CheckedCache) or all(
        base.__module__ not in CACHE_ENGINES for base in bases
    ):
        return []
    message = (
        f"Sessions use the cache {alias!r}, which has {OPTION}. While the ring is unavailable, "
        "users can be logged out, and a logout can fail without an error."
    )
    hint = f'Set SESSION_ENGINE = "{APP}.sessions", or set SESSION_CACHE_ALIAS to another cache.'
    return [checks.Warning(message, hint=hint, id="dynamo.W002")]


def check_cache_locations(**options: Any) -> list[checks.CheckMessage]:
    """Warn about each cache whose LOCATION Sentry's cache spans cannot parse."""
    warnings = []
    for alias, config in settings.CACHES.items():
        location = config.get("LOCATION")
        if isinstance(location, sentry.RewrittenLocation) or (
            sentry.cannot_parse(location) and "dynamo://" in location
        ):
            message = (
                f"Sentry cannot parse the LOCATION of the cache {alias!r}, a URL with several "
                "seeds. The backend therefore replaces that setting with a list at run time."
            )
            hint = (
                'Put the URL in a list, as in "LOCATION": ["dynamo://db1:7001,db2:7001"], or '
                "remove LOCATION and set DYNAMO_URL."
            )
            warnings.append(checks.Warning(message, hint=hint, id="dynamo.W003"))
    return warnings


def log_unless_installed(check: Callable[[], list[checks.CheckMessage]]) -> None:
    """Log a warning in a project without the app, whose checks run before this is imported."""
    if apps.ready and not apps.is_installed(APP):
        for warning in check():
            if not warning.is_silenced():
                log.warning("%s", warning)


def require_session_bucket() -> None:
    """Raise ConfigurationError if only settings that sessions ignore separate this project."""
    options = getattr(settings, "DYNAMO_SESSION_OPTIONS", {})
    bucket = options.get("bucket", getattr(settings, "DYNAMO_SESSION_BUCKET", ""))
    url = getattr(settings, "DYNAMO_URL", None)
    if bucket is None and url:  # the setting DYNAMO_URL then selects the bucket
        with suppress(ConfigurationError):
            bucket = Location(joined(url), "").bucket
    if not bucket:
        url = url or os.environ.get("DYNAMO_URL")
        prefix = getattr(settings, "SESSION_KEY_PREFIX", None)
        check_separation(url, prefix, "DYNAMO_SESSION_BUCKET")


checks.register(check_session_bucket, checks.Tags.security)
checks.register(check_session_cache, checks.Tags.security, checks.Tags.caches)
checks.register(check_cache_locations, checks.Tags.caches)
