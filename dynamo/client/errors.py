"""The exceptions that the client raises.

    DynamoError                          .timeout .retryable .maybe_applied .hint .trace
    ├─ ConfigurationError (ValueError)   an invalid setting
    ├─ ConnectionFailed (ConnectionError)    no node is reachable; .seeds has the reasons
    ├─ OperationError                    .op .key .required .received .asked .alive
    │   │                                .coordinator .elapsed
    │   ├─ QuorumUnavailable             too few replicas are up; nothing was done
    │   │  └─ ScanUnavailable            the same during a scan; .arc .cursor
    │   ├─ QuorumTimeout (TimeoutError)  too few responses in time; a write may have been applied
    │   │  └─ DeadlineExceeded           the time was spent in this process, not on the nodes
    │   ├─ StaleRead (TimeoutError)      a session found only data older than it has seen
    │   ├─ Overtaken (TimeoutError)      concurrent writes beat every attempt of a `modify`
    │   ├─ PreconditionFailed            the key no longer matches `if_match`
    │   ├─ ContextLost                   a write's read context was evicted
    │   ├─ AccessDenied (PermissionError)    the access key is unknown or lacks permission
    │   ├─ Overloaded                    rejected to shed load; .retry_after
    │   ├─ DiskFull                      a node is low on disk space
    │   ├─ DataLost                      the key is in a range that every replica has lost
    │   ├─ KeyMissing (KeyError)         the key has no value
    │   ├─ KeyInvalid (ValueError)       empty, or not UTF-8
    │   │  └─ KeyTooLong
    │   ├─ ValueTooLarge (ValueError)
    │   ├─ TooManySiblings               blind puts have reached the sibling limit
    │   ├─ BadContext (ValueError)       the context belongs to another key or cluster
    │   ├─ WrongRing                     the ring was recreated, or its nodes are in another one
    │   └─ WrongType (TypeError)         a key, value or context has an unsupported type
    ├─ ConflictError                     .key .siblings .context .resolve()
    ├─ BatchError (ExceptionGroup)       .failed .results
    ├─ CodecError (ValueError)           .key .codec
    ├─ NotConverged (TimeoutError)       .arcs .nodes
    ├─ NoSuchCall (AttributeError)       a method of other stores; names the alternative
    └─ ProtocolError, ClientClosed, ClientForked

Each class inherits the built-in exception that a caller would expect, and none shadows one.
`maybe_applied` is True exactly when a write may have happened although the call failed.

Pickling keeps an error's attributes. Rebuilding it from its class and `args`, as Celery's JSON
serializer does, keeps the message, the hint text and `maybe_applied`; other attributes get their
defaults. Every class must therefore accept a message as its only argument.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from copy import copy
from typing import TYPE_CHECKING, Any, cast

if TYPE_CHECKING:
    from datetime import timedelta

    from dynamo.client.causality.context import Context
    from dynamo.client.traces import Trace

# Carries `maybe_applied` in `args`, which is all that some task queues keep of an error.
MAYBE_APPLIED = "It may have been applied"
_ARGS = vars(BaseException)["args"]  # the arguments as given, without the hint


class LocalFunction:
    """A process-local function: it survives copying, and becomes None when pickled."""

    __slots__ = ("_function",)

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function

    def __call__(self, *args: Any) -> Any:
        return self._function(*args)

    def __copy__(self) -> LocalFunction:
        return self

    def __deepcopy__(self, memo: Any) -> LocalFunction:
        return self

    def __reduce__(self) -> Any:
        return _nothing, ()


def _nothing() -> None:
    return None


def _made_again(kind: type[DynamoError], given: tuple[Any, ...], args: tuple[Any, ...]) -> Any:
    """Recreate an error without calling `__init__`. Copy and pickle restore its attributes."""
    error = kind.__new__(kind, *given)
    error.args = args
    return error


def portable(failed: Mapping[Any, Exception]) -> dict[Any, Exception]:
    """Make errors safe to pickle, replacing third-party ones that are not with their text."""
    errors = dict(failed)
    for key, error in failed.items():
        if not isinstance(error, DynamoError):
            try:
                copy(error)  # copying uses the same protocol as pickle
            except Exception:
                errors[key] = DynamoError(f"{type(error).__qualname__}: {error}")
    return errors


class DynamoError(Exception):
    """The base class of all dynamo errors.

    `timeout` is True if time ran out, `retryable` if the same call may succeed later, and
    `maybe_applied` if a write may have happened. With `explain=True`, `trace` holds the steps up to
    the failure. `hint` is the advice at the end of the message, or None.
    """

    timeout = False
    retryable = False
    maybe_applied = False
    hint: str | None = None
    trace: Trace | None = None

    def __init__(
        self, message: str = "", *, hint: str | None = None, maybe_applied: bool = False
    ) -> None:
        super().__init__(message)
        self.hint = hint
        # An error rebuilt from `args` has only its message, which includes the hint.
        self.maybe_applied = maybe_applied or (not hint and f". {MAYBE_APPLIED}" in str(message))

    def __str__(self) -> str:
        given = _ARGS.__get__(self)
        text = str(given[0]) if given else ""
        return f"{text}. {self.hint}" if self.hint else text

    @property
    def args(self) -> tuple[Any, ...]:
        """The full message, from which `type(error)(*error.args)` rebuilds the error."""
        given: tuple[Any, ...] = _ARGS.__get__(self)
        text = DynamoError.__str__(self)
        if self.maybe_applied and f". {MAYBE_APPLIED}" not in text:
            text += f". {MAYBE_APPLIED}"
        return (text, *given[1:]) if self.hint or self.maybe_applied else given

    @args.setter
    def args(self, given: tuple[Any, ...]) -> None:
        _ARGS.__set__(self, given)

    def __reduce__(self) -> Any:
        given = _ARGS.__get__(self)
        return _made_again, (type(self), given, given), self.__dict__


class ConfigurationError(DynamoError, ValueError):
    """A setting is invalid. The message names it and the allowed values."""


class ConnectionFailed(DynamoError, ConnectionError):
    """No node could be reached. `seeds` maps each address that was tried to the reason."""

    retryable = True

    def __init__(self, message: str, seeds: Mapping[str, str] | None = None, **more: Any) -> None:
        super().__init__(message, **more)
        self.seeds: dict[str, str] = dict(seeds or {})


class OperationError(DynamoError):
    """The operation `op`, such as "get" or "put", failed for `key`.

    It needed `required` responses from `asked` nodes and got `received`. If too few nodes were up,
    `alive` is their number. `coordinator` is the node that reported the failure, or "" if none did.
    `elapsed` is in seconds.
    """

    def __init__(
        self,
        message: str,
        *,
        op: str = "",
        key: Any = "",
        required: int = 0,
        received: int = 0,
        asked: int = 0,
        alive: int = 0,
        coordinator: str = "",
        elapsed: float = 0.0,
        **more: Any,
    ) -> None:
        super().__init__(message, **more)
        self.op = op
        self.key = key
        self.required = required
        self.received = received
        self.asked = asked
        self.alive = alive
        self.coordinator = coordinator
        self.elapsed = elapsed


class QuorumUnavailable(OperationError):
    """Too few replicas are up for the consistency level. Nothing was done."""

    retryable = True


class ScanUnavailable(QuorumUnavailable):
    """Too few replicas of partition `arc` responded. To resume, pass `cursor` as `after`."""

    def __init__(self, message: str, *, arc: int = -1, cursor: str = "", **more: Any) -> None:
        super().__init__(message, **more)
        self.arc = arc
        self.cursor = cursor


class QuorumTimeout(OperationError, TimeoutError):
    """Too few replicas responded in time. A write may have been applied, or may appear later."""

    timeout = True
    retryable = True


class DeadlineExceeded(QuorumTimeout):
    """The timeout was used up in this process, not by waiting for nodes.

    Typical causes are a slow `modify` function, a blocked event loop and an expired `deadline`
    block. It is a `QuorumTimeout` so that one handler catches both.
    """


class StaleRead(OperationError, TimeoutError):
    """A session timed out waiting for data at least as new as its earlier reads and writes."""

    timeout = True
    retryable = True


class ContextLost(OperationError):
    """A write was refused because the client may have evicted the context of the caller's read.

    Read the key again, then repeat the write. See the options `max_context_bytes` and
    `on_context_lost`.
    """


class Overtaken(OperationError, TimeoutError):
    """Concurrent writes changed the key before every attempt of a `modify`.

    Nothing was stored unless `maybe_applied` is True.
    """

    timeout = True
    retryable = True


class PreconditionFailed(OperationError):
    """The key has changed since the read or write in `if_match`. Nothing was written."""


class AccessDenied(OperationError, PermissionError):
    """The access key is unknown or does not permit this operation. Nothing was done."""


class Overloaded(OperationError):
    """A node or the client rejected the request to shed load. Wait `retry_after` seconds."""

    retryable = True

    def __init__(self, message: str, *, retry_after: float = 0.0, **more: Any) -> None:
        super().__init__(message, **more)
        self.retry_after = retry_after


class DiskFull(OperationError):
    """A node is low on disk space and rejects new values. Reads and deletes still work."""

    retryable = True


class DataLost(OperationError):
    """The call needs a key that a disk may have lost, and that no other replica has supplied.

    Nothing was done. A plain put or a delete makes the key readable again. For all other keys,
    restore a backup or accept the loss.
    """


class KeyMissing(OperationError, KeyError):
    """The key has no value. Raised by `kv[key]` and by other calls that require one."""


class KeyInvalid(OperationError, ValueError):
    """The key is empty or cannot be encoded as UTF-8."""


class KeyTooLong(KeyInvalid):
    """The key exceeds the ring's `key_bytes_max`."""


class ValueTooLarge(OperationError, ValueError):
    """The encoded value exceeds the ring's size limit."""


class TooManySiblings(OperationError):
    """A blind put was rejected because the key has too many siblings. Read and resolve them."""


class BadContext(OperationError, ValueError):
    """The context belongs to another key or another cluster."""


class WrongRing(OperationError):
    """The nodes at the client's addresses belong to another ring, usually a recreated one.

    `retryable` is True if the client has just switched to the new ring, or is about to. A scan,
    watch or `Session` of the old ring keeps raising this error: start a new one.
    """


class WrongType(OperationError, TypeError):
    """A key, value or context has a type that the operation does not support."""


class ConflictError(DynamoError):
    """The key has concurrent values and no merge function resolves them.

    `siblings` holds the values of `key`, newest first, and `context` covers them. `resolve`
    replaces exactly these (await it with the asyncio client). A delete after a read also raises
    this error if it leaves a value that the caller has not read, or if a counter has changed.
    """

    _resolve: LocalFunction | None

    def __init__(
        self,
        message: str,
        *,
        key: Any = "",
        siblings: Sequence[Any] = (),
        context: Context | None = None,
        resolve: Callable[[Any, float | None], Any] | None = None,
        **more: Any,
    ) -> None:
        super().__init__(message, **more)
        self.key = key
        self.siblings: list[Any] = list(siblings)
        self.context: Context = cast("Context", context)  # None only when rebuilt from `args`
        self._resolve = None if resolve is None else LocalFunction(resolve)

    def resolve(self, value: Any, *, ttl: float | timedelta | None = None) -> Any:
        """Replace the siblings with `value`. Values written since the read are kept.

        Without `ttl`, the value expires with the last sibling, provided that all of them expire.
        """
        if self._resolve is None:
            raise ConfigurationError(
                "this conflict is not attached to a client, probably because it came from another "
                "process: resolve it with put(error.key, value, context=error.context)"
            )
        return self._resolve(value, ttl)


class BatchError(DynamoError, ExceptionGroup[Exception]):
    """Some keys of a batch failed. `failed` maps each of them to its error.

    `results` is the call's `Results`, which includes the keys that succeeded.
    """

    failed: dict[Any, Exception]
    results: Any = None  # None only when rebuilt from `args`

    def __new__(
        cls,
        message: str,
        failed: Mapping[Hashable, Exception] | None = None,
        results: Any = None,
    ) -> BatchError:
        # An exception group cannot be empty, even when it is rebuilt from `args`.
        members = list(failed.values()) if failed else [DynamoError(message)]
        self = super().__new__(cls, message, members)
        self.failed = dict(failed or {})
        return self

    def __init__(
        self,
        message: str,
        failed: Mapping[Hashable, Exception] | None = None,
        results: Any = None,
    ) -> None:
        super().__init__(message)
        if results is not None:
            self.results = results
        if failed:
            self.maybe_applied = any(getattr(e, "maybe_applied", False) for e in failed.values())

    def __reduce__(self) -> Any:
        failed = portable(self.failed)
        state = {**self.__dict__, "failed": failed}
        return _made_again, (type(self), (self.message, failed), _ARGS.__get__(self)), state

    def derive(self, excs: Sequence[Exception]) -> BatchError:  # type: ignore[override]
        chosen = {key: error for key, error in self.failed.items() if error in excs}
        return BatchError(self.message, chosen, self.results)


class CodecError(DynamoError, ValueError):
    """The value of `key` cannot be encoded or decoded by the codec whose name is `codec`."""

    def __init__(self, message: str, *, key: Any = "", codec: str = "", **more: Any) -> None:
        super().__init__(message, **more)
        self.key = key
        self.codec = codec


class NotConverged(DynamoError, TimeoutError):
    """The timeout passed while replicas still differed or hints were still pending.

    `arcs` lists the partitions that differ, and `nodes` the nodes responsible.
    """

    timeout = True
    retryable = True

    def __init__(
        self, message: str, *, arcs: Sequence[int] = (), nodes: Sequence[str] = (), **more: Any
    ) -> None:
        super().__init__(message, **more)
        self.arcs: list[int] = list(arcs)
        self.nodes: list[str] = list(nodes)


class NoSuchCall(DynamoError, AttributeError):
    """The method exists in other stores but not here. The message names the alternative."""


class ProtocolError(DynamoError):
    """The node's protocol version, `theirs`, is incompatible with the client's, `ours`."""

    def __init__(self, message: str, *, ours: int = 0, theirs: int = 0, **more: Any) -> None:
        super().__init__(message, **more)
        self.ours = ours
        self.theirs = theirs


class ClientClosed(DynamoError, RuntimeError):
    """The client was closed before or during the call."""


class ClientForked(DynamoError, RuntimeError):
    """An asyncio client was called in a forked child, inside the event loop of the parent."""
