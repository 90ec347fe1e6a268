"""Django backends (`sessions` and `cache.DynamoCache`), and an app that registers `checks`."""
