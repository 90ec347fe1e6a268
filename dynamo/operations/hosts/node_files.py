"""Reads a node's files on the workstation, and interprets those of a host."""

from __future__ import annotations

import json
import os
import posixpath
import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from dynamo.net.key_files import KeyPair
from dynamo.operations.hosts.model import STATE, HostRefused, NodeFiles, SecretIdentity, check_plain
from dynamo.osutil.textfile import decode_text, read_text
from dynamo.server.config import ClusterSection, ConfigError, identity_of, load
from dynamo.server.security.keyring import RingSecret
from dynamo.server.startup.permit import permit_file

# The settings in [cluster] in which a node must agree with the running ring.
FIXED = ("name", "partitions", "r", "w", "first_site")
_KEY = re.compile(r"[0-9a-zA-Z.:+=^!/*?&<>()\[\]{}@%$#-]{40}")  # in Z85
_DIRECTORY_OF_SECRET = re.compile(r"""(?m)^([ \t]*(?:key|secret)_file[ \t]*=[ \t]*["'])[^"'\n]*/""")


class ConfigText:
    """The settings in a configuration file, which may be invalid or of another release."""

    def __init__(self, contents: bytes) -> None:
        try:
            self._sections = tomllib.loads(decode_text(contents))
        except ValueError:
            self._sections = {}

    def get(self, section: str, name: str, default: Any) -> Any:
        """Return a setting, or `default` unless it is present and has the same type."""
        values = self._sections.get(section)
        value = values.get(name) if isinstance(values, dict) else None
        return value if type(value) is type(default) else default

    def path(self, section: str, name: str, default: str) -> str:
        """Return the path that a setting has on a host."""
        return posixpath.normpath(posixpath.join(STATE, self.get(section, name, "") or default))

    @property
    def fixed_settings(self) -> dict[str, object]:
        """The settings in FIXED, or none if the file cannot be parsed."""
        defaults = ClusterSection()
        names = FIXED if self._sections else ()
        return {name: self.get("cluster", name, getattr(defaults, name)) for name in names}

    @property
    def is_durable(self) -> bool:
        return bool(self.get("node", "durability", "") != "memory")

    @property
    def peers(self) -> tuple[str, ...]:
        members = self._sections.get("members")
        sections = [self._sections.get("node"), *(members if isinstance(members, list) else ())]
        listed = [x["peer"] for x in sections if isinstance(x, dict) and "peer" in x]
        return tuple(map(str, [*listed, *self.get("cluster", "seeds", [])]))


def _fields(contents: bytes) -> Mapping[str, str]:
    try:
        fields = json.loads(decode_text(contents))
    except ValueError:
        return {}
    return {k: v for k, v in fields.items() if type(v) is str} if isinstance(fields, dict) else {}


def parse_secret(contents: bytes) -> RingSecret:
    """Return the contents of a secret file, which may be invalid."""
    fields = _fields(contents)
    return RingSecret(*(fields.get(name, "") for name in RingSecret._fields))


def parse_key(contents: bytes) -> KeyPair | None:
    """Return the access key in a key file, if it has one."""
    public, secret = (_fields(contents).get(name, "") for name in ("public", "secret"))
    return KeyPair(public, secret) if _KEY.fullmatch(public) and _KEY.fullmatch(secret) else None


def ring_identity(cluster_name: str, secret_file: bytes) -> SecretIdentity:
    secret = parse_secret(secret_file)
    tag = identity_of(cluster_name, secret).tag if secret.is_valid() else b""
    return SecretIdentity(secret.id, tag)


def read_node_files(file: Path, advice: str | None = None) -> NodeFiles:
    """Read and validate a node's files. `advice` is for an error."""
    try:
        settings = load(file, os.environ, make=False, insecure=True)
    except ConfigError as error:
        message = str(error) if str(file) in str(error) else f"{file}: {error}"
        raise HostRefused(message, hint=advice, code="invalid_request") from None
    text = read_text(file)
    key_file = ConfigText(text.encode()).get("node", "key_file", "")
    if settings.key is None or not key_file:
        message = f"{file} has no key_file, without which the systemd unit cannot run a node"
        raise HostRefused(message, code="invalid_request")
    if not settings.cluster.secret:
        message = f"there is no secret file {settings.secret_file}"
        raise HostRefused(message, hint=advice, code="not_found")
    key, secret = file.resolve().parent / key_file, settings.secret_file
    # On the host, the access key and the secret are next to the configuration file.
    config = _DIRECTORY_OF_SECRET.sub(r"\1", text).encode()
    data_dir = ConfigText(config).path("node", "data_dir", settings.name)
    check_plain(settings.name, settings.client.host, key.name, secret.name, data_dir)
    permit = permit_file(file)
    effective = {name: getattr(settings.config, name) for name in ("partitions", "r", "w")}
    return NodeFiles(
        source=str(file),
        name=settings.name,
        host=settings.client.host,
        data_dir=data_dir,
        config=config,
        key_name=key.name,
        key=key.read_bytes(),
        secret_name=secret.name,
        secret=secret.read_bytes(),
        ring=SecretIdentity(settings.ring_secret.id, settings.cluster.tag),
        public_key=settings.key.public,
        fixed_settings=ConfigText(config).fixed_settings,
        effective_settings=effective | {"name": settings.cluster.name},
        is_durable=ConfigText(config).is_durable,
        members=tuple(settings.members),
        permit=permit.read_bytes() if permit.exists() else b"",
    )
