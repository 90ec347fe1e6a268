"""Django system checks. Importing this module registers them."""

from __future__ import annotations

import os
from contextlib import suppress
from importlib import import_module
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core import checks

from dynamo.client.errors import ConfigurationError
from dynamo.integrations.connections import Location
from dynamo.integrations.sessions import BUCKET, log

APP = "dynamo.integrations.django"


class CheckedStore:
    """The base class of the session stores to which these checks apply."""


def check_session_bucket(**options: Any) -> list[checks.CheckMessage]:
    """Warn if DYNAMO_URL names a bucket that sessions do not use."""
    with suppress(ImportError, AttributeError):  # Django reports a wrong SESSION_ENGINE itself
        if issubclass(import_module(settings.SESSION_ENGINE).SessionStore, CheckedStore):
            return _ignored_bucket()
    return []


def log_unless_installed() -> None:
    """Log the warning in a project without the app, whose checks run before this is imported."""
    if apps.ready and not apps.is_installed(APP):
        for warning in _ignored_bucket():
            if not warning.is_silenced():
                log.warning("%s", warning)


def _ignored_bucket() -> list[checks.CheckMessage]:
    url = getattr(settings, "DYNAMO_URL", None) or os.environ.get("DYNAMO_URL")
    try:
        bucket = Location(url, BUCKET).bucket
    except ConfigurationError:
        return []  # the first use of a session raises it
    if bucket == BUCKET or hasattr(settings, "DYNAMO_SESSION_BUCKET"):
        return []
    message = (
        f"Sessions ignore the bucket {bucket!r} in DYNAMO_URL. They are stored in the bucket "
        f"{BUCKET!r}, which other sites on this ring may share, because DYNAMO_SESSION_BUCKET is "
        "not set."
    )
    hint = (
        f"Set DYNAMO_SESSION_BUCKET = {f'{bucket}-{BUCKET}'!r} to separate them, which logs all "
        f"users out, or DYNAMO_SESSION_BUCKET = {BUCKET!r} to keep them where they are."
    )
    return [checks.Warning(message, hint=hint, id="dynamo.W001")]


checks.register(check_session_bucket, checks.Tags.security)
