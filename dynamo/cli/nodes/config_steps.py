"""Prints what `dynamo config init` has written, and the commands to run next."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from dynamo.admin import suggest
from dynamo.admin.suggest import shell_word
from dynamo.cli.common.shared import Shell
from dynamo.client.formatting import escaped, join_words
from dynamo.client.options import DEFAULT_URL
from dynamo.operations.configfiles.addresses import Files, MemberAddresses, host_of, is_local_host
from dynamo.operations.configfiles.joining import Joiners
from dynamo.operations.configfiles.members import RewrittenMembers
from dynamo.operations.configfiles.new_ring import WrittenRing
from dynamo.operations.configfiles.templates import ADMIN_FILE

if TYPE_CHECKING:
    from dynamo.operations.backups.layout import BackupLayout

NO_KEYS = "The ring has no access keys, so every account on this machine can read and change it."


def print_ring(shell: Shell, ring: WrittenRing, scatter_width: int, warnings: list[str]) -> None:
    """Print the steps that start a ring and, if it is new, store a first key in it."""
    files, url = ring.files, _url_of(ring.files)
    key = next(iter(files)).with_name(ADMIN_FILE) if ring.settings.key else None
    commands = [*_starts(files), *_export_key(key)]
    if key is None and os.environ.get("DYNAMO_KEY"):
        commands.append("unset DYNAMO_KEY")
    # Without a URL commands ask the first node alone, and look for others once it is down.
    if url != DEFAULT_URL or "DYNAMO_URL" in os.environ:
        commands.append(f"export DYNAMO_URL={shell_word(url)}")
    commands.append("dynamo health --wait 30s")
    if ring.previous.evidence is None:
        if scatter_width:
            commands.append(f"dynamo cluster scatter-width {scatter_width}")
            commands.append("dynamo cluster commit --yes --wait")
        commands += ["dynamo put greeting hello", "dynamo explain greeting"]
    notes = [*_existing_ring_notes(ring)]
    if shell.json:
        _emit(shell, files, commands, url=url, notes=notes, warnings=warnings)
        return
    access = f"{key} grants full access to the ring: keep it private." if key else NO_KEYS
    _print_steps(shell, files, [access, *notes], "Next:", commands)
    for warning in warnings:
        shell.notify(f"\nWarning: {warning}")


def _existing_ring_notes(ring: WrittenRing) -> Iterator[str]:
    evidence, file = ring.previous.evidence, next(iter(ring.files))
    if evidence is None or ring.settings.durability == "memory":
        return
    yield (
        f"{evidence} belongs to a ring that may have started, so these files do not create a ring "
        "or change its members."
    )
    if ring.new_keys and not ring.previous.is_unauthenticated:
        yield (
            f"That ring does not know the new {join_words(map(str, ring.new_keys))}. If you have "
            "the originals, put them back and repeat this command. If it has no access keys, "
            "repeat it with --no-auth."
        )
    yield f"To add nodes: {suggest.command('config init', join=file)}"
    yield (
        "If no node has data, and you want an empty ring, start the nodes and run this once on "
        f"the first one's machine: {suggest.command('node bootstrap', c=file)}"
    )


def _export_key(key: Path | None) -> list[str]:
    """The path is absolute, so that commands also work in another directory."""
    return [f"export DYNAMO_KEY={shell_word(str(key.absolute()))}"] if key else []


def print_copy(
    shell: Shell, files: Files, layout: BackupLayout, keys: bool, notes: list[str]
) -> None:
    """Print the steps that restore a backup into the new ring."""
    from dynamo.operations.backups.restore_job import COPY_PROCEDURE

    directory, url = next(iter(files)).parent, _url_of(files)
    notes = [*notes, *_key_notes(layout, directory, keys)]
    if _has_remote_host(files):
        key = f"?key={quote(os.fsencode(directory / ADMIN_FILE))}"
        commands = [suggest.command("hosts restore", layout.directory, directory)]
        commands.append(f"dynamo health --wait 10m --url {shell_word(url + key)}")
    else:
        commands = [suggest.command("restore", layout.directory, c=file) for file in files]
        commands += _export_key(directory / ADMIN_FILE if keys else None)
        commands.append(f"dynamo docs {COPY_PROCEDURE}")
    if shell.json:
        _emit(shell, files, commands, url=url, notes=notes)
        return
    notes.append(f"The new ring's URL is {url}")
    _print_steps(shell, files, notes, "Next, restore every node before any starts:", commands)


def _key_notes(layout: BackupLayout, directory: Path, keys: bool) -> Iterator[str]:
    from dynamo.admin.access_keys import grants_text

    if keys:
        yield (
            "This is a separate ring, so applications need new access keys. Create them with "
            f"`dynamo keys new` and {directory / ADMIN_FILE} once the ring is running."
        )
        for name, key in sorted(layout.client_keys.items()):
            yield f"The original ring had the access key {name}: {grants_text(key.allow)}."
    elif layout.has_keys:
        yield "Unlike the original, this ring has no access keys. To require them, use --secure."


def print_joiners(shell: Shell, joiners: Joiners) -> None:
    """Print the steps that add new nodes, and how they differ for a replacement."""
    files, keys, changes, url, notes, key = joiners
    commands = _export_key(key)
    if is_remote := keys and _has_remote_host(files):
        commands += [suggest.command("hosts add", *files, url=url)]
    else:
        admit = suggest.command("keys admit", *(x.with_suffix(".key") for x in files), url=url)
        commands += [*([admit] if keys else []), *_starts(files)]
    commands += [*changes, *(suggest.command(f"cluster {x}", url=url) for x in ("plan", "commit"))]
    if shell.json:
        _emit(shell, files, commands, notes=notes)
        return
    names = [member["name"] for member in files.values()]
    _print_steps(shell, files, notes, f"To add {join_words(names)} to the running ring:", commands)
    shell.print("\nTo replace a member, run this instead of `cluster join`:")
    for name in names:
        shell.print(f"  {suggest.command('cluster replace', 'MEMBER', name, url=url)}")
    if is_remote:
        shell.print("If that member is down, also add --skip health to the first command.")


def print_members(shell: Shell, rewritten: RewrittenMembers) -> None:
    """Print the steps for existing members, which need no change of the ring."""
    files, url, notes, key = rewritten
    commands = [*_export_key(key), *_starts(files), suggest.command("health", wait="4h", url=url)]
    notes = [*notes, _restore_note(files)]
    if shell.json:
        _emit(shell, files, commands, notes=notes)
        return
    heading = "To start from these files (a node without data copies it from the other members):"
    _print_steps(shell, files, notes, heading, commands)


def _restore_note(files: Files) -> str:
    """Without a surviving member, nodes that start have no data to copy."""
    if _has_remote_host(files):
        restore = suggest.command("hosts restore", "BACKUP", next(iter(files)).parent)
    else:
        restore = suggest.command("restore", "BACKUP", c="FILE")
    return f"If every machine is lost, restore the nodes before you start them: {restore}"


def _emit(shell: Shell, files: Files, commands: list[str], **optional: Any) -> None:
    present = {name: value for name, value in optional.items() if value}
    shell.emit({"files": [str(file) for file in files], "next": commands, **present})


def _url_of(files: Files) -> str:
    return f"dynamo://{','.join(member['client'] for member in files.values())}"


def _starts(files: Files) -> Iterator[str]:
    """Yield the commands that start each node: by hand here, or under systemd on its host."""
    if remote := [file for file, member in files.items() if _is_remote(member)]:
        yield suggest.command("hosts start", *remote)
    for file in files:
        if file not in remote:
            start = suggest.command("node start", c=None if str(file) == "dynamo.toml" else file)
            yield f"{start} 2> {shell_word(str(file.with_suffix('.log')))} &"


def _is_remote(member: MemberAddresses) -> bool:
    return not is_local_host(host_of(member["client"]))


def _has_remote_host(files: Files) -> bool:
    return any(map(_is_remote, files.values()))


def _print_steps(
    shell: Shell, files: Files, notes: Iterable[str], heading: str, commands: Sequence[str]
) -> None:
    shell.print(f"Wrote {join_words(str(file) for file in files)}.")
    for note in notes:
        shell.print(escaped(note))
    if _has_remote_host(files):
        shell.print(
            "\nFirst install dynamo and its systemd unit on each host: dynamo docs deploy\n"
            "To run the nodes in containers instead: dynamo docs containers"
        )
    shell.print(f"\n{heading}")
    for line in commands:
        shell.print(f"  {line}")
