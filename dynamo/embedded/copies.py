"""The directory of a local ring that was copied: what it holds becomes a ring of its own.

`ring.place` notes which directory the ring was last opened in, and its path. Where both are others
it was copied, or moved to another file system, and whoever is at the old place may be running. A
ring that was renamed, or put back from a backup, has one of the two.

All nodes are in the directory, so they get their new ring together: another secret, and addresses
that the original does not have.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from dynamo.client.errors import ConfigurationError
from dynamo.core.cluster.ring import Member
from dynamo.embedded.shape import HOST, Place
from dynamo.storage.birth import birth_of, is_same

PLACE = "ring.place"
SECRET = "cluster.secret"
# Of the processes of the original: which they are, and how others find them.
LEFT_OUT = ("*/node.pid", "*/node.run", "ring.run/users*", "ring.run/now*", "ring.run/sole")


def note(path: Path) -> None:
    """Write down where the ring is."""
    text = json.dumps({"path": str(path), "born": birth_of(path)}) + "\n"
    file = path / PLACE
    if not file.exists() or file.read_text("utf-8") != text:
        draft = path / f"{PLACE}.new"
        draft.write_text(text, "utf-8")
        draft.replace(file)


def is_copy(path: Path) -> bool:
    """Whether the ring was last opened in another directory; one that has no note was in this."""
    try:
        noted = json.loads((path / PLACE).read_text("utf-8"))
        return noted["path"] != str(path) and not is_same(noted["born"], birth_of(path))
    except (OSError, ValueError, KeyError, TypeError):
        return False


def leave_out(path: Path) -> None:
    """Remove what a copy has of the original's processes."""
    for pattern in LEFT_OUT:
        for file in path.glob(pattern):
            file.unlink()


def settle(path: Path, places: Sequence[Place], partitions: int, n: int) -> None:
    """Make the nodes of a copy a ring of its own, at the ports in `places`.

    Again after it was broken off: the new secret is the same until it is in place, and that comes
    last. Raises ConfigurationError.
    """
    # Only a copy needs the native library in the process of its user.
    from dynamo.server import rehome
    from dynamo.storage import StoreDamaged, StoreError
    from dynamo.storage.secretfile import SecretFileError

    try:
        before = rehome.read(path / SECRET)
        if before is None:
            return  # no node has ever started
        secret = rehome.derived(before, str(path), birth_of(path))
        folders = {place.name: path / place.name / "data" for place in places}
        held = {name: data for name, data in folders.items() if (data / "CURRENT").exists()}
        weights = rehome.weights(next(iter(held.values()))) if held else {}
        members = [
            Member(x.name, HOST, x.client_port, x.peer_port, x.zone, weights.get(x.name, 1))
            for x in places
        ]
        relabel = partial(re.sub, r"/[0-9a-f]+,", f"/{secret.id},")
        for name, data in held.items():
            rehome.rehome(data, name, rehome.Shape(members, partitions, n), relabel)
        secret.write(path / SECRET, replace=True)
    except StoreDamaged as error:
        raise ConfigurationError(
            f"{path} is a copy that is not whole, as of a ring that stored much meanwhile: copy it "
            "again while nobody uses the ring"
        ) from error
    except (rehome.Unfit, StoreError, SecretFileError) as error:
        raise ConfigurationError(
            f"{path} is a copy of the directory of another ring, and cannot become one of its own: "
            f"{error}"
        ) from error
