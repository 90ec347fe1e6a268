"""Django backends: the session engine `sessions`, and `cache.DynamoCache`."""
