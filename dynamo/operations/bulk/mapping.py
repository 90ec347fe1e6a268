"""Decides which key, value and expiry each record of an imported file stands for."""

from __future__ import annotations

import json
import math
import re
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

from dynamo.client.encoding.number_keys import number_key
from dynamo.client.formatting import key_json, value_text
from dynamo.core.base import groups
from dynamo.core.base.sort_keys import INTEGER_MAX, INTEGER_MIN
from dynamo.core.cluster.ring import full_key
from dynamo.operations.bulk import records
from dynamo.operations.bulk.export_markers import END, START
from dynamo.operations.bulk.formats import cells, dialects, find_field
from dynamo.operations.bulk.records import BadLine, Record

Warn = Callable[[str, str], None]  # receives a short label and advice
_Expiry = tuple[object, object]  # seconds to live and a point in time, each as written or None
_NO_EXPIRY: _Expiry = (None, None)
TTL_S_MAX = 10**9  # a larger number is almost certainly a Unix time
UNIX_S_MAX = 10**11  # a larger number is a Unix time in milliseconds
NAMES_MAX = 1_000
_SHORT_FORM = frozenset(("key", "value", "bucket", "ttl", "expires_ms"))
_EXPORTED = frozenset(
    ("key", "siblings", "bucket", "context", "expires_ms", "identical", START, END)
)
_REDIS = frozenset(("key", "value", "ttl", "db", "type", "size"))
_EXPIRY_NAME = re.compile("ttl$|expir|time_?to_?live", re.IGNORECASE)
_REPLACEMENT = "\N{REPLACEMENT CHARACTER}".encode()
_ROUNDED = re.compile(r"[0-9]([.,][0-9]+)?E\+[0-9]+")


@dataclass(frozen=True, slots=True)
class FieldOptions:
    """The options of `dynamo import` that select and interpret fields."""

    key: tuple[str, ...] = ()
    key_prefix: str = ""
    group: str | None = None
    value: str | None = None
    omit: tuple[str, ...] = ()
    ttl_field: str | None = None
    expires_field: str | None = None
    literal: bool = False
    dialect: str | None = None
    redis_db: int | None = None
    bucket_given: bool = False
    numeric_sort: bool = False
    decimal_comma: bool = False
    expire_after: float | None = None  # seconds
    ignore_buckets: bool = False  # store every record in the import's bucket


class RecordMapper:
    """Maps the records of one file, whose first record determines the dialect."""

    def __init__(self, bucket: bytes, options: FieldOptions, tabular: bool = False) -> None:
        self._bucket = bucket
        self._options = options
        self._tabular = tabular
        self._first_db: object = None
        self._has_expiry_option = bool(options.ttl_field or options.expires_field)
        self._names: set[str] = set()  # fields that were checked for looking like an expiry
        self.key = options.key
        self.dialect = ""
        # Fields that the options name but that no record has had so far.
        self.unseen = {*options.omit, *filter(None, (options.ttl_field, options.expires_field))}

    def start(self, fields: dict[str, Any], warn: Warn) -> None:
        """Examine the first record of the file."""
        options = self._options
        self.dialect = options.dialect or self._detect(fields)
        self._first_db = fields.get("db")
        if self.dialect == dialects.MONGO and not self.key:
            names = set(map(str.lower, fields)) if self._tabular else fields.keys()
            if options.dialect or not {"key", "value"} <= names:
                self.key = ("_id",)
            elif not self._tabular and not isinstance(fields["_id"], dict):
                self.dialect = dialects.PLAIN  # nothing shows that MongoDB wrote it
        if not self.key and (options.value or options.group):
            self.key = ("key",)
        for wanted in self.key if self._tabular and not options.value else ():
            if (name := find_field(fields, wanted)) not in (wanted, None):
                advice = "field names keep the case of the header; see --lowercase-header"
                warn(f"the key column is spelled {name!r}", advice)

    def _detect(self, fields: dict[str, Any]) -> str:
        if not self._tabular:
            return dialects.detect(fields)
        has_key = self.key or find_field(fields, "key")
        cell = fields.get("_id")
        is_mongo = cell is not None and (not has_key or dialects.from_mongo_cell(cell) != cell)
        return dialects.MONGO if is_mongo else dialects.PLAIN

    @property
    def redis_database(self) -> int:
        """The chosen database of a Redis dump, or that of its first record."""
        if self._options.redis_db is not None:
            return self._options.redis_db
        return self._first_db if type(self._first_db) is int else 0

    def other_bucket(self, record: Record) -> bytes:
        """Return a record's bucket if --bucket has named another one, and otherwise b""."""
        bucket = groups.split(record.full).bucket if self._options.bucket_given else b""
        return b"" if bucket == self._bucket else bucket

    @property
    def ignores_buckets(self) -> bool:
        return self._options.ignore_buckets

    def selects(self, fields: Any) -> bool:
        """Whether a record is in the chosen Redis database."""
        wanted = self._options.redis_db
        return wanted is None or not isinstance(fields, dict) or fields.get("db", 0) == wanted

    def map(self, fields: Any, warn: Warn, source: Any = None) -> tuple[Record, int]:
        """Return what to store and its time to live in ms, or 0. Raises BadLine.

        `source` is the record as it was written, as in `Row`.
        """
        if type(fields) is not dict:
            raise BadLine("not a record", "each record must be a JSON object")
        typed = self._tabular
        if self.dialect != dialects.PLAIN:
            fields, typed = self._converted(fields, warn), True
        expiry = self._named_expiry(fields) if self._has_expiry_option else _NO_EXPIRY
        if self.key:
            expiry = self._document_expiry(fields, expiry, warn)
            record = self._document(fields, typed, warn, source)
        else:
            if self._tabular:
                fields = _short_form(fields, warn)
            record = self._key_value(fields, typed, warn)
            if record.plain:
                expiry = self._key_value_expiry(fields, expiry, warn)
        if self.dialect == dialects.REDIS:
            _check_binary_data(record, warn)
        return (record, 0) if expiry == _NO_EXPIRY else self._apply_expiry(record, expiry, warn)

    # --- expiry -----------------------------------------------------------------------------------

    def _named_expiry(self, fields: dict[str, Any]) -> _Expiry:
        """Return the fields that --ttl-field and --expires-field name."""
        ttl = self._optional(fields, self._options.ttl_field)
        return ttl, self._optional(fields, self._options.expires_field)

    def _document_expiry(self, fields: dict[str, Any], named: _Expiry, warn: Warn) -> _Expiry:
        """Redis's TTL always applies to a document, and DynamoDB's unless a field is named."""
        if self.dialect == dialects.REDIS:
            _, expires = named
            return fields.get("ttl"), expires
        if self._has_expiry_option:
            return named
        if self.dialect == dialects.DYNAMODB and (expires := self._dynamodb_ttl(fields, warn)):
            return None, expires
        self._warn_of_expiry_fields(fields, warn)
        return _NO_EXPIRY

    def _key_value_expiry(self, fields: dict[str, Any], named: _Expiry, warn: Warn) -> _Expiry:
        """Use the field "ttl" by default. It holds seconds, but in DynamoDB a point in time."""
        if self._options.ttl_field:
            return named
        if self.dialect != dialects.DYNAMODB:
            _, expires = named
            return fields.get("ttl"), expires
        return named if self._options.expires_field else (None, self._dynamodb_ttl(fields, warn))

    def _apply_expiry(self, record: Record, expiry: _Expiry, warn: Warn) -> tuple[Record, int]:
        """Return the record and its time to live in ms. A point in time takes precedence."""
        ttl, expires = expiry
        if expires not in (None, "", 0, "0") and (end_ms := self._end_ms(expires, warn)):
            record = record._replace(ends_ms=dict.fromkeys(record.payloads, end_ms))
        return record, 0 if ttl is None or record.ends_ms else self._ttl_ms(ttl, warn)

    def _ttl_ms(self, ttl: object, warn: Warn) -> int:
        seconds = _number(ttl)
        if ttl == "" or seconds == -1:
            return 0
        if self.dialect == dialects.REDIS and seconds <= 0:
            raise BadLine(records.EXPIRED)
        if not 0 <= seconds <= (UNIX_S_MAX if self.dialect == dialects.REDIS else TTL_S_MAX):
            advice = "expected seconds, or -1 for none; for a point in time, use --expires-field"
            raise BadLine("an invalid ttl", f"found {ttl!r:.40}: {advice}")
        if not seconds:
            warn("a ttl of 0", "the value is stored without an expiry of its own")
        return math.ceil(seconds * 1000)

    def _end_ms(self, value: object, warn: Warn) -> int:
        """Return when a record expires, or 0. One that its source would keep is never skipped."""
        delay_ms = round((self._options.expire_after or 0) * 1000)
        if self._tabular or self.dialect not in dialects.TTL_RULES:
            return _unix_ms(value) + delay_ms
        if (moment := dialects.expiry(self.dialect, value)) is not None:
            return _unix_ms(moment) + delay_ms
        with suppress(BadLine):
            if (end_ms := _unix_ms(value) + delay_ms) > time.time() * 1000:
                self._warn_of_expiry("applied because of --expires-field", value, warn)
                return end_ms
        self._warn_of_expiry("stored without it", value, warn)
        return 0

    def _warn_of_expiry(self, outcome: str, value: object, warn: Warn) -> None:
        advice = f"found {value!r:.40}: {dialects.TTL_RULES[self.dialect]}"
        warn(f"an expiry that the source ignores, {outcome}", advice)

    def _warn_of_expiry_fields(self, fields: dict[str, Any], warn: Warn) -> None:
        """Mention each field that looks like an expiry, once."""
        if len(self._names) < NAMES_MAX and not self._names.issuperset(fields):
            for name in filter(_EXPIRY_NAME.search, fields.keys() - self._names):
                advice = "to apply it, use --expires-field for a time or --ttl-field for seconds"
                warn(f"field {name[:40]!r} does not expire the key", advice)
            self._names.update(fields)

    def _dynamodb_ttl(self, fields: dict[str, Any], warn: Warn) -> object:
        """Return the conventional TTL attribute. An export does not name the table's own."""
        name = find_field(fields, "ttl")
        if not name or fields[name] is None:
            return None
        self._names.add(name)
        if (moment := dialects.expiry(self.dialect, fields[name])) is None:
            self._warn_of_expiry("stored without it", fields[name], warn)
        return moment

    # --- keys and values --------------------------------------------------------------------------

    def _converted(self, fields: dict[str, Any], warn: Warn) -> dict[str, Any]:
        try:
            if self.dialect == dialects.MONGO:
                convert = dialects.from_mongo_cell if self._tabular else dialects.from_mongo
                return {name: convert(value) for name, value in fields.items()}
            if self.dialect == dialects.DYNAMODB:
                return dialects.from_dynamodb(fields)
            if self._options.redis_db is None and fields.get("db") != self._first_db:
                advice = "all go into one bucket; to separate them, use --redis-db with --bucket"
                warn("keys of another Redis database", advice)
            return fields | {"value": dialects.from_redis(fields)}
        except dialects.INVALID as error:
            raise BadLine(f"not a valid {self.dialect} record", _cause(error)) from None

    def _key_value(self, fields: dict[str, Any], typed: bool, warn: Warn) -> Record:
        """Map an exported line, or a record with "key" and "value" fields."""
        options = self._options
        if "key" not in fields:
            raise BadLine("no key", f"name the key field with --key. {field_list(fields)}")
        if options.ignore_buckets:  # a context is valid only for its own bucket
            fields = fields | {x: None for x in ("bucket", "context") if x in fields}
        if options.key_prefix:
            fields = fields | {"key": _prefixed(options.key_prefix, fields["key"]), "context": None}
        if typed and "value" in fields:
            full = records.parse_full_key(fields, self._bucket)
            record = Record(full, [records.encoded(fields["value"])], None, True, {})
            used = _REDIS if self.dialect == dialects.REDIS else _SHORT_FORM - {"expires_ms"}
        else:
            record = records.parse_record(fields, self._bucket, options.literal)
            used = _SHORT_FORM if record.plain else _EXPORTED
            if record.plain and not options.literal and records.is_wrapper(fields["value"]):
                advice = "to store the object as it is written, use --literal"
                warn('ambiguous value, read as a "raw" or "b64" export wrapper', advice)
        if options.bucket_given and self.other_bucket(record):
            advice = "--bucket applies only to records that do not name a bucket; see --into"
            warn("stored in the bucket that the record names", advice)
        if not used.issuperset(fields):
            self._unused(fields, used, "to store whole records, use --key", warn)
        return record

    def _document(self, fields: dict[str, Any], typed: bool, warn: Warn, source: Any) -> Record:
        """Map a record whose key fields were named."""
        options = self._options
        parts = [_required(fields, name, "key") for name in self.key]
        for part in parts if self._tabular else ():
            _check_key_cell(part, warn)
        prefix = options.key_prefix.encode()
        if options.group is None:
            full = full_key(self._bucket, prefix + b":".join(map(_key_bytes, parts)))
        else:
            group = prefix + _key_bytes(_required(fields, options.group, "group"))
            sort = parts[0] if len(parts) == 1 else b":".join(map(_key_bytes, parts))
            full = records.grouped_key(self._bucket, group, self._sort_key(sort, source))
        value: object = fields
        if options.value is not None:
            value = _required(fields, options.value, "value")
            named = (*self.key, options.value, options.group)
            used = [find_field(fields, name) for name in named if name]
            self._unused(fields, used, "to store whole records, leave out --value", warn)
        elif options.omit:
            omitted = [self._find(fields, name) for name in options.omit]
            value = {name: item for name, item in fields.items() if name not in omitted}
        payload = records.encoded(value) if typed else records.packed(value)
        return Record(full, [payload], None, True, {})

    def _sort_key(self, value: Any, source: Any) -> object:
        """Apply --numeric-sort, or recommend it for a number that is not a valid sort key."""
        if not self._options.numeric_sort:
            is_large = type(value) is int and not INTEGER_MIN <= value <= INTEGER_MAX
            if is_large or type(value) in (float, Decimal):
                advice = (
                    f"found {value!s:.60}, which is not a 64-bit integer. The option changes the "
                    "keys of integers too, so first delete the rows that were imported without it"
                )
                raise BadLine("a sort key that needs --numeric-sort", advice)
            return value
        try:
            if type(value) is float and source:  # a float may have lost digits
                written = source if self._tabular else json.loads(source, parse_float=str)
                if type(text := _required(written, self.key[0], "key")) is str:
                    value = text
            if type(value) is str:
                kind = "float" if value.lower().endswith(("inf", "infinity")) else "decimal"
                value = cells.convert(value, kind, self._options.decimal_comma and self._tabular)
            return number_key(value)
        except (TypeError, ValueError, RecursionError) as error:
            raise BadLine("a sort key that is not a number", str(error)) from None

    def _find(self, fields: dict[str, Any], wanted: str) -> str | None:
        name = find_field(fields, wanted)
        if name is not None:
            self.unseen.discard(wanted)
        return name

    def _optional(self, fields: dict[str, Any], wanted: str | None) -> object:
        if not wanted:
            return None
        try:
            value = _required(fields, wanted, "field")
        except BadLine:
            return None
        self.unseen.discard(wanted)
        return value

    def _unused(
        self, fields: dict[str, Any], used: Collection[str | None], advice: str, warn: Warn
    ) -> None:
        options = self._options
        named = (*options.omit, options.ttl_field, options.expires_field)
        known = [self._find(fields, name) for name in named if name]
        for name, value in fields.items():
            if name not in used and name not in known and (name, value) != ("context", None):
                warn(f"unused field {name[:40]!r}", advice)


def _short_form(fields: dict[str, Any], warn: Warn) -> dict[str, Any]:
    """Return a table's row as a record with "key" and "value", whatever the header's case."""
    names = {find_field(fields, name): name for name in _SHORT_FORM}
    fields = {names.get(name, name): cell for name, cell in fields.items()}
    if fields.get("bucket") == "":
        del fields["bucket"]
    _check_key_cell(fields.get("key"), warn)
    return fields


def _check_binary_data(record: Record, warn: Warn) -> None:
    if _REPLACEMENT in record.full + record.payloads[0]:
        advice = (
            "the dump tool has probably corrupted binary data, such as pickled or compressed "
            "values. Import from the server instead: dynamo import redis://HOST:PORT/DB"
        )
        warn("replacement characters (U+FFFD)", advice)


def _check_key_cell(cell: object, warn: Warn) -> None:
    if type(cell) is not str:
        return
    if cell != cell.strip():
        warn("a key with surrounding spaces", "the spaces are part of the stored key")
    elif "E+" in cell and _ROUNDED.fullmatch(cell):
        advice = "a spreadsheet may have dropped digits; format the column as text and save again"
        warn("a key in scientific notation", advice)


def _cause(error: Exception) -> str:
    return str(error)[:200] if isinstance(error, ValueError | TypeError) else f"{error!r:.200}"


def field_list(names: Collection[str]) -> str:
    """Return a sentence that lists a record's fields."""
    return f"The fields are: {value_text(', '.join(names), 200) or 'none'}"


def _prefixed(prefix: str, key: Any) -> object:
    """Put a prefix before a "key" field, or before the name of its group."""
    if type(key) is dict and "group" in key:
        return key | {"group": _prefixed(prefix, key["group"])}
    return key_json(prefix.encode() + records.parse_name(key))


def _required(fields: dict[str, Any], wanted: str, role: str) -> Any:
    """Return a field by its name, or by a dotted path into nested objects."""
    if (name := find_field(fields, wanted)) is not None:
        return fields[name]
    outer, dot, rest = wanted.partition(".")
    if dot and isinstance(inner := fields.get(outer), dict):
        return _required(inner, rest, role)
    raise BadLine(f"no {role}", f"--{role} names {wanted!r}. {field_list(fields)}")


def _key_bytes(value: object) -> bytes:
    if value in (None, "", b""):
        raise BadLine("an empty key")
    if type(value) in (str, int, Decimal, UUID):
        return str(value).encode()
    if isinstance(value, bytes):
        return value
    if isinstance(value, date):
        return value.isoformat().encode()
    if isinstance(value, float):
        return repr(value).removesuffix(".0").encode()
    advice = f"found {value!r:.60}: name another field, or a nested one as --key outer.inner"
    raise BadLine("a key that is not text or a number", advice)


def _number(value: object) -> float:
    """Return a number or numeric text as a float, and anything else as NaN."""
    try:
        return float(str(value))
    except ValueError:
        return math.nan


def _unix_ms(value: object) -> int:
    number = _number(value)
    if 0 < number < UNIX_S_MAX * 10_000:
        return math.ceil(number if number > UNIX_S_MAX else number * 1000)
    try:
        if (moment := datetime.fromisoformat(str(value))).tzinfo is not None:
            return max(1, round(moment.timestamp() * 1000))
    except ValueError:
        pass
    advice = "expected a Unix time, or a time with a zone such as 2030-01-31T12:00:00Z"
    raise BadLine("an invalid expiry time", f"found {value!r:.40}: {advice}")
