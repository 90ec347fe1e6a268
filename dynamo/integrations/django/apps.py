"""The Django app: add "dynamo.integrations.django" to INSTALLED_APPS for its system checks."""

from __future__ import annotations

from importlib import import_module

from django.apps import AppConfig


class DynamoConfig(AppConfig):
    """Registers the checks. `manage.py check` does not import a session engine by itself."""

    name = "dynamo.integrations.django"
    label = "dynamo_integrations"

    def ready(self) -> None:
        import_module(f"{self.name}.checks")
