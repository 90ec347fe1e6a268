"""Changes to the URL of a local ring, which ends with its access key."""

from urllib.parse import urlsplit


def in_bucket(url: str, bucket: str) -> str:
    return urlsplit(url)._replace(path=f"/{bucket}").geturl()


def seeds_of(url: str) -> str:
    """Return the comma-separated addresses."""
    return urlsplit(url).netloc


def without_key(url: str) -> str:
    return f"dynamo://{seeds_of(url)}"
