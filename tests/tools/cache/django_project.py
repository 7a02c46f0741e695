"""Django's settings, which all tests in a process have to share."""

from functools import cache
from typing import Any

import django
from django.conf import settings
from django.db import connection, models


@cache
def configure_django() -> None:
    """Set up Django. The database is in memory, so other threads can't see its tables."""
    databases = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
    settings.configure(DATABASES=databases, SECRET_KEY="a secret", LOGGING_CONFIG=None)
    django.setup()


def new_model(name: str) -> Any:
    """Create a model with a price, and its table. Signal handlers stay with their own model."""
    configure_django()
    meta = type("Meta", (), {"app_label": "shop"})
    fields = {"price": models.IntegerField(), "Meta": meta, "__module__": __name__}
    model = type(name, (models.Model,), fields)
    with connection.schema_editor() as editor:
        editor.create_model(model)
    return model
