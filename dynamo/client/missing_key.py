"""The text of the error for a connection without an access key, for clients and commands."""

KEY_REQUIRED = "the ring requires an access key"  # the cause of a connection failure
KEY_HINT = (
    "Set DYNAMO_KEY to your access key file, or add ?key=FILE to the URL. A new ring has "
    "admin.key, next to its configuration files or in the directory of dynamo.local"
)
