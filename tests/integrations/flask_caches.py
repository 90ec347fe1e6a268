"""A Flask-Caching cache on a given client."""

from typing import Any

import flask
import flask_caching


def flask_cache(kv: Any, **config: Any) -> flask_caching.Cache:
    config |= {
        "CACHE_TYPE": "dynamo.integrations.flask_caching.DynamoCache",
        "CACHE_DYNAMO_URL": kv,
    }
    return flask_caching.Cache(flask.Flask(__name__), config=config)
