"""`dynamo put`, `delete` and `resolve`: write one key.

Each invocation is a new client with no causal context. A put without --context replaces a single
existing value. If the key has siblings, it lists them and exits with 6 so the caller can choose.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from dynamo.admin import suggest
from dynamo.admin.errors import Refused
from dynamo.cli.common import exits
from dynamo.cli.common.shared import (
    ALWAYS_AVAILABLE,
    BUCKET,
    DURATION,
    GROUP,
    KEY,
    SITES,
    Level,
    Shell,
    command,
)
from dynamo.cli.values.reading import (
    EXPLAIN,
    SLOPPY,
    print_absent,
    print_trace,
    resolution_commands,
    sibling_table,
    trace_json,
)
from dynamo.client.formatting import join_words, key_json, key_text, plural, value_json
from dynamo.core.base.sort_keys import SortKey as Key
from dynamo.osutil.textfile import EncodingError, decode_text

if TYPE_CHECKING:
    from dynamo.client.api.blocking import Bucket
    from dynamo.client.calls.results import Entry, Written
    from dynamo.client.errors import ConflictError

SHORT_INPUT_BYTES = 64 << 10  # a longer input is checked against the ring's limit
INPUT_FACTOR = 8  # JSON may be this much longer than the value that it describes

AS = click.option(
    "--as",
    "kind",
    type=click.Choice(["text", "json", "bytes"]),
    default="text",
    show_default=True,
    help="How to interpret VALUE. Bytes are stored unchanged.",
)
CONTEXT = click.option(
    "--context",
    "token",
    metavar="TOKEN",
    help="Replace only the values covered by this context, from get --json or siblings.",
)
IF_MATCH = click.option(
    "--if-match",
    metavar="ETAG",
    help="Write only if the key still has this etag (from get --json); otherwise exit with 8.",
)
W = click.option(
    "--w",
    type=Level(),
    metavar="N",
    help="Replicas that must acknowledge: a number, quorum or all. "
    "Default: the URL's, else the bucket's, else the ring's.",
)
DURABLE = click.option(
    "--durable",
    is_flag=True,
    default=None,
    help="Wait for fsync, overriding the nodes' durability setting.",
)


@command(
    examples="""
    dynamo put greeting hello
    dynamo put cart:7 '["tea"]' --as json
    dynamo put photo:9 - --as bytes < 9.jpg
    dynamo put cart:7 '["tea", "milk"]' --as json --context "$TOKEN"
    """
)
@KEY
@click.argument("value", metavar="VALUE|-")
@AS
@BUCKET
@GROUP
@CONTEXT
@IF_MATCH
@click.option(
    "--blind", is_flag=True, help="Write without a context, keeping existing values as siblings."
)
@W
@SITES
@SLOPPY
@DURABLE
@ALWAYS_AVAILABLE
@EXPLAIN
@click.option(
    "--ttl", type=DURATION, metavar="TIME", help="Expire the value after TIME: 30s, 10m, 24h."
)
def put(
    shell: Shell,
    key: Key,
    value: str,
    kind: str,
    bucket: str | None,
    token: str | None,
    blind: bool,
    **levels: Any,
) -> int:
    """Store VALUE under KEY. Use - to read the value from stdin.

    Each invocation is a new client with no causal context. Without --context, it replaces the
    current value. If the key has siblings, it lists them, writes nothing and exits with 6.
    """
    if blind and token is not None:
        raise click.UsageError("--blind cannot be used with --context")
    if levels["if_match"] is not None and (blind or token is not None):
        raise click.UsageError("--if-match cannot be used with --blind or --context")
    content = parse_value(_value_bytes(shell, value), kind)
    context = None if blind else _context(token)
    view = _strict(shell, bucket)
    return _write(shell, key, bucket, lambda: view.put(key, content, context=context, **levels))


@command(
    examples="""
    dynamo delete cart:7
    dynamo delete cart:7 --context "$TOKEN"
    """
)
@KEY
@BUCKET
@GROUP
@CONTEXT
@IF_MATCH
@W
@SITES
@SLOPPY
@DURABLE
@ALWAYS_AVAILABLE
@EXPLAIN
def delete(shell: Shell, key: Key, bucket: str | None, token: str | None, **levels: Any) -> int:
    """Delete KEY. Deleting a missing key is not an error.

    If the key has siblings, lists them, deletes nothing and exits with 6. With --context, deletes
    only the values that the context covers.
    """
    if levels["if_match"] is not None and token is not None:
        raise click.UsageError("--if-match cannot be used with --context")
    context = _context(token)
    view = _strict(shell, bucket)
    return _write(shell, key, bucket, lambda: view.delete(key, context=context, **levels))


@command(examples="dynamo add job:7 started --ttl 10m")
@KEY
@click.argument("value", metavar="VALUE|-")
@AS
@BUCKET
@GROUP
@W
@SITES
@click.option("--ttl", type=DURATION, metavar="TIME", help="Expire after TIME: 30s, 10m, 24h.")
def add(shell: Shell, key: Key, value: str, kind: str, bucket: str | None, **options: Any) -> int:
    """Store VALUE only if KEY has no value. Use - to read the value from stdin.

    The exit code is 8 if it already has one. This is not a lock: during node failures or network
    partitions, more than one add can succeed.
    """
    content = parse_value(_value_bytes(shell, value), kind)
    if not shell.bucket(bucket).add(key, content, **options):
        raise Refused(
            f"{key_text(key)} already has a value; nothing was changed", code="already_exists"
        )
    if shell.json:
        shell.emit({"key": key_json(key), "added": True})
    else:
        shell.print("Added.")
    return exits.OK


def _strict(shell: Shell, bucket: str | None) -> Bucket[Any]:
    """Return a bucket whose writes raise on siblings, so that the user can choose."""
    from dynamo.client import merge

    view = shell.bucket(bucket)
    strict = view.bucket(view.name, merge=merge.raise_)
    return strict if shell.group is None else strict.group(shell.group)


@command(
    examples="""
    dynamo resolve cart:7 --pick 2
    dynamo resolve cart:7 --value '["tea", "jam", "milk"]' --as json
    """
)
@KEY
@click.option(
    "--pick",
    type=click.IntRange(min=1),
    metavar="N",
    help="Keep the N-th sibling, with its expiry.",
)
@click.option(
    "--value", metavar="VALUE|-", help="Replace all siblings with VALUE, keeping their expiry."
)
@AS
@BUCKET
@GROUP
@CONTEXT
@W
@SITES
@DURABLE
@ALWAYS_AVAILABLE
def resolve(
    shell: Shell,
    key: Key,
    pick: int | None,
    value: str | None,
    kind: str,
    bucket: str | None,
    token: str | None,
    **levels: Any,
) -> int:
    """Replace the siblings of KEY with a single value.

    Only the values that this command reads are replaced. If another write arrives in the meantime,
    it is kept and the exit code is 6. With --context, only the values that the context covers are
    replaced, and --pick exits with 8 if the siblings have changed since they were listed.
    """
    if (pick is None) == (value is None):
        raise click.UsageError("give either --pick N or --value VALUE")
    from dynamo.client.api.raw import Raw, lenient

    view = lenient(shell.bucket(bucket))
    context = None if token is None else _context(token)
    if pick is not None:
        entry, values = Raw(view).entry(key)
        shell.note_degraded(entry.degraded)
        _check_pick(shell, key, entry, pick, context)
        if len(entry.siblings) < 2:
            return _nothing_to_resolve(shell, key, bucket, entry)
        write = partial(Raw(view, **levels).rewrite, key, values[pick - 1], bytes(entry.context))
    else:
        content = parse_value(_value_bytes(shell, value or ""), kind)
        if not context:
            entry = view.read(key)
            shell.note_degraded(entry.degraded)
            context = entry.context
        write = partial(Raw(view, **levels).resolve, key, content, context)
    return _write(shell, key, bucket, write, siblings_code=exits.CONFLICT)


def _siblings_command(shell: Shell, key: Key) -> str:
    return suggest.command("siblings", suggest.key(key), always_available=shell.always_available)


def _check_pick(shell: Shell, key: Key, entry: Entry[Any], pick: int, context: Any) -> None:
    name = key_text(key)
    if context is not None and entry.context != context:
        raise Refused(
            f"{name} has changed since that context was read, so sibling {pick} may be a "
            "different value",
            hint=f"List the siblings again: {_siblings_command(shell, key)}",
        )
    if entry.siblings and pick > len(entry.siblings):
        count = plural(len(entry.siblings), "value")
        raise click.BadParameter(f"{name} has only {count}", param_hint="'--pick'")


def _nothing_to_resolve(shell: Shell, key: Key, bucket: str | None, entry: Entry[Any]) -> int:
    if shell.json:
        shell.emit(_result(key, entry.context.to_token(), [], {}) | {"degraded": shell.degraded})
    elif entry.exists:
        shell.notify(f"{key_text(key)} has one value: there is nothing to resolve.")
    else:
        print_absent(shell, key, bucket)
    return exits.OK if entry.exists else exits.ABSENT


# --- argument parsing -----------------------------------------------------------------------------


def _value_bytes(shell: Shell, text: str) -> bytes:
    """Return `text`, or stdin for "-". Raises ValueTooLarge for input that cannot be stored."""
    from dynamo.client.api.raw import Raw
    from dynamo.client.errors import ValueTooLarge

    if text != "-":
        return os.fsencode(text)
    data = sys.stdin.buffer.read(SHORT_INPUT_BYTES)
    if len(data) < SHORT_INPUT_BYTES:
        return data
    _, value_bytes_max = Raw(shell.connection.client()).size_limits()
    input_bytes_max = max(INPUT_FACTOR * value_bytes_max, SHORT_INPUT_BYTES)
    data += sys.stdin.buffer.read(input_bytes_max + 1 - len(data))
    if len(data) > input_bytes_max:
        raise ValueTooLarge(
            f"the input has more than {input_bytes_max:,} bytes; the limit for a value is "
            f"{value_bytes_max:,}"
        )
    return data


def parse_value(raw: bytes, kind: str) -> Any:
    """Return the value to store, read as `kind` says."""
    if kind == "bytes":
        return raw
    try:
        decoded = raw.decode() if kind == "text" else decode_text(raw)
    except EncodingError as error:
        raise click.UsageError(f"the value is not JSON: {error}") from None
    except UnicodeDecodeError as error:
        raise click.UsageError(
            f"the value is not UTF-8 (byte {error.start}): store it with --as bytes"
        ) from None
    if kind == "text":
        return decoded
    try:
        return json.loads(decoded, parse_constant=_refuse_constant)
    except (ValueError, RecursionError) as error:
        raise click.UsageError(
            f"the value is not JSON: {error}. Text needs quotes inside: '\"tea\"'"
        ) from None


def _refuse_constant(word: str) -> None:
    raise ValueError(f"{word} is not a JSON value")


def _context(token: str | None) -> Any:
    from dynamo.client.causality.context import AUTO, Context

    if token is None:
        return AUTO
    try:
        return Context.from_token(token)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="'--context'") from None


# --- results --------------------------------------------------------------------------------------


def _write(
    shell: Shell,
    key: Key,
    bucket: str | None,
    write: Callable[[], Written],
    siblings_code: int = exits.OK,
) -> int:
    """Perform a write and report it. `siblings_code` is the exit code to use if siblings remain."""
    from dynamo.client.errors import ConflictError

    try:
        written = write()
    except ConflictError as conflict:
        if len(conflict.siblings) < 2:  # a CRDT that has changed since the read of a delete
            raise
        return _report_conflict(shell, key, bucket, conflict)
    shell.note_degraded(written.degraded)
    token = written.context.to_token() if written.context is not None else None
    if shell.json:
        siblings = [value_json(value) for value in written.siblings]
        shell.emit(
            _result(key, token, written.acked_by, written.stand_ins)
            | {"siblings": siblings, "degraded": shell.degraded}
            | trace_json(written.trace)
        )
    else:
        shell.print(_acknowledgements(written))
        if written.siblings:
            shell.notify(
                f"The key now has {len(written.siblings)} siblings: {_siblings_command(shell, key)}"
            )
        print_trace(shell, written.trace)
    return siblings_code if written.siblings else exits.OK


def _result(
    key: Key, token: str | None, acked_by: list[str], fallbacks: dict[str, str]
) -> dict[str, Any]:
    return {
        "key": key_json(key),
        "context": token,
        "acked_by": acked_by,
        "stand_ins": fallbacks,
    }


def _acknowledgements(written: Written) -> str:
    primaries = [name for name in written.acked_by if name not in written.stand_ins]
    parts = [f"acknowledged by {join_words(primaries)}"] if primaries else []
    parts += [
        f"{name} is the fallback for {hint_target}"
        for name, hint_target in written.stand_ins.items()
    ]
    text = "; ".join(parts)
    return f"{text[:1].upper()}{text[1:]}."


def _report_conflict(shell: Shell, key: Key, bucket: str | None, conflict: ConflictError) -> int:
    """Report a write rejected because of siblings, and suggest how to resolve them."""
    code = exits.of_error(conflict)
    count = len(conflict.siblings)
    if shell.json:
        shell.fail(
            conflict,
            {
                "message": f"{count} concurrent values, which this command has not seen",
                "key": key_json(key),
                "siblings": [value_json(value) for value in conflict.siblings],
                "context": conflict.context.to_token(),
            },
        )
        return code
    done = "The first attempt may have been applied." if conflict.maybe_applied else ""
    shell.notify(
        f"{key_text(key)} has {count} concurrent values, which this command has not seen. "
        f"{done or 'Nothing was written.'}\n"
    )
    shell.notify(sibling_table(conflict.siblings, []))
    shell.notify("\n" + resolution_commands(key, bucket, shell.always_available))
    return code
