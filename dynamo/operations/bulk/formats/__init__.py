"""Streaming readers for JSON Lines, JSON arrays, CSV and TSV, plain or compressed.

    with open_records("cities.csv.gz", ReadOptions(key=("geonameid",))) as records:
        for row in records:
            print(row.line, row.problem or row.value)

Start with `reader`. `source` decompresses and decodes, `json_rows` and `csv_rows` parse, and
`cells` converts CSV cells to types, and `column_types` infers those. `dialects` converts the typed
JSON of other databases.
`escapes` handles backslashes in CSV, and `wrappers` recognises records inside a JSON object.
"""

from __future__ import annotations

from dynamo.operations.bulk.formats.reader import Records, open_records
from dynamo.operations.bulk.formats.rows import DataFileError, ReadOptions, Row, find_field

__all__ = ["DataFileError", "ReadOptions", "Records", "Row", "find_field", "open_records"]
