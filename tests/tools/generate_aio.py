"""Generate the asyncio API from the blocking one: `python -m tests.tools.generate_aio`.

A method becomes a coroutine if it waits for the driver. `RENAMED`, `DOCSTRINGS`, `BLOCKING_ONLY`
and `ENDING` hold every other difference between the two modules.
"""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SOURCE = ROOT / "dynamo/client/api/blocking.py"
TARGET = ROOT / "dynamo/client/api/aio.py"

HEADER = '''\
# Generated from blocking.py. Do not edit: run `python -m tests.tools.generate_aio`.
"""The asyncio client: the blocking client's methods as coroutines. See `asyncio_driver` for I/O."""
'''
WAITS = re.compile(r"self\.(_run|_driver\.(run|run_batch|run_op))\(")
CLASSES = [
    "Batch",
    "Bucket",
    "Client",
    "Counter",
    "Flag",
    "Map",
    "Range",
    "Register",
    "Scan",
    "Set",
    "Watch",
]
RENAMED = {
    **{name: f"Async{name}" for name in CLASSES},
    "BlockingDriver": "AsyncioDriver",
    "UnpickledDriver": "UnpickledAsyncioDriver",
    "thread_driver": "asyncio_driver",
}
REPLACED = {
    "with kv.batch()": "async with kv.batch()",
    "._started()": "",
    '"dynamo.connect"': '"dynamo.connect_async"',
    # A hit must let other tasks run, which the driver does.
    "        is_plain = r is pr is sites is sloppy is timeout is None and not explain\n"
    "        if is_plain and (hit := self._hit(key, default)):\n            return hit[0]\n": "",
    "def _run[R]": "async def _run[R]",
    "    DELETE_ALL,\n": "    DELETE_ALL, Unsupported, refuse_dict_access,\n",
}
DOCSTRINGS = {
    "Bucket": "A namespace of keys, with the methods of `Bucket` as coroutines.",
    "Client": (
        "An asyncio connection to a ring, and its default bucket. Use `aclose` or `async with`."
    ),
    "scan": """Iterate with `async for` over the keys that start with `prefix`, yielding entries.

        Do not await this call. See `Bucket.scan` for the options and guarantees.
        """,
    "watch": """Iterate with `async for` over the key's current state and each change.

        Do not await this call. See `Bucket.watch` for the options and guarantees.

        With `from_now`, enter the watch with `async with`, because this call itself cannot read.
        It reports the changes from then on. Iterating without that raises ConfigurationError.
        """,
    "range": """Iterate with `async for` over this group's keys in order, yielding entries.

        Do not await this call. See `Bucket.range` for the options and guarantees.
        """,
}
# The start and end of the methods that cannot be awaited, and their replacement.
BLOCKING_ONLY = (
    "    # --- dict-style access",
    "class AsyncClient",
    """\
    if not TYPE_CHECKING:
        clear = Unsupported("clear", DELETE_ALL)
        __getitem__ = __setitem__ = __delitem__ = __contains__ = refuse_dict_access
        __iter__ = None


""",
)
# Replaces everything from `Client.close` on.
ENDING = '''\
    async def aclose(self) -> None:
        """Close the connections. Calls in progress in other tasks raise ClientClosed."""
        self._driver.close()

    async def __aenter__(self) -> Self:
        if self._calls.options.wait_ms:
            try:
                await self._wait()
            except BaseException:
                self._driver.close()
                raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._driver.close()


def connect_async(url: str | None = None, **options: Any) -> AsyncClient:
    """Create an asyncio client, with the `url` and options of `connect`.

    Do not await this call. `wait=` takes effect when the client is entered with `async with`.
    """
    merge = checked_merge(options.pop("merge", None))
    codec = take_codec(options)
    resolved = resolve(url, os.environ, options)
    return AsyncClient(resolved, merge, codec)
'''


def generate() -> str:
    """Return the text of aio.py."""
    source = SOURCE.read_text("utf-8")
    text = _converted(source).split("\n", 1)[1]
    for old, new in REPLACED.items():
        assert text.count(old) == 1, f"blocking.py must contain {old!r} once"
        text = text.replace(old, new)
    start, end, replacement = BLOCKING_ONLY
    text = text[: text.index(start)] + replacement + text[text.index(end) :]
    text = HEADER + text[: text.index("    def close(")] + ENDING
    text = _ruff(text, "check", "--select=F401,I", "--fix-only")
    return _ruff(text, "format")


def _converted(source: str) -> str:
    """Add `async` and `await`, rename the classes outside docstrings, and replace docstrings."""
    lines = source.splitlines(keepends=True)
    nodes = [
        x for x in ast.walk(ast.parse(source)) if isinstance(x, ast.FunctionDef | ast.ClassDef)
    ]
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef)]
    waiting = {node.name for node in functions if WAITS.search(ast.unparse(node))}
    converted = [re.sub(r"\w+", lambda word: RENAMED.get(word[0], word[0]), x) for x in lines]
    for node in nodes:
        if node.name in waiting:  # by name, to include its overloads
            converted[node.lineno - 1] = converted[node.lineno - 1].replace("def ", "async def ")
        if ast.get_docstring(node) is not None:
            docstring = node.body[0]
            span = slice(docstring.lineno - 1, docstring.end_lineno)
            converted[span] = lines[span]
            if node.name in DOCSTRINGS:
                text = f'{" " * docstring.col_offset}"""{DOCSTRINGS[node.name]}"""\n'
                converted[span] = [text] + [""] * (len(lines[span]) - 1)
    return WAITS.sub(r"await \g<0>", "".join(converted))


def _ruff(text: str, *arguments: str) -> str:
    command = [sys.executable, "-m", "ruff", *arguments, f"--stdin-filename={TARGET}"]
    return subprocess.run(
        command, input=text, cwd=ROOT, capture_output=True, encoding="utf-8", check=True
    ).stdout


if __name__ == "__main__":
    TARGET.write_text(generate(), "utf-8")
