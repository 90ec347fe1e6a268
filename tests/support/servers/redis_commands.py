"""Random Redis commands, valid and invalid, whose replies do not depend on the machine's speed.

No key expires during a test unless it expires at once. Relative expiries are hours apart from each
other, so the outcome of GT and LT is certain. Absolute expiries are later than all of them.
"""

import random
from collections.abc import Iterator

Request = list[bytes]

ABSOLUTE_S_MIN = 100_000_000_000
DATABASES = (0, 1, 15)
PASSWORD = b"correct-password-of-the-test"

KEYS = [b"a", b"b", b"A", b"ab", b"a-]", b"^*\\", b"k \r\n'\"", b"\x00\xff\x80", b"a" * 300]
INTEGERS = [0, 1, -1, 7, 10, -300, 2**31, 2**53 + 1, 2**63 - 2, 2**63 - 1, 1 - 2**63, -(2**63)]
NOT_INTEGERS = [
    *(b"", b"x", b"-", b"-0", b"+1", b"01", b" 1", b"1 ", b"1\n", b"1\x00", b"1_0", b"1.5", b"1e3"),
    *(b"%d" % 2**63, b"%d" % (-(2**63) - 1), b"1" * 30, "\N{ARABIC-INDIC DIGIT ONE}".encode()),
]
EXACT_FLOATS = b"0 -0 1 -2 0.5 -.25 3. +1.50 1e3 25E-2 5e+0 007 0e999".split()
FLOATS = [
    *EXACT_FLOATS,
    *b"0.1 -0.3 5000.1 1e-17 -1e-30 1e300 inf -Infinity nan 1e5000 . e1 1e 1.2.3 1,5".split(),
    *NOT_INTEGERS,
]
# At the limits of expiries in seconds and in milliseconds, with and without the current time.
EXTREME_TIMES = [
    sign * (limit // unit + offset)
    for sign in (1, -1)
    for limit in (2**53, 2**63 - 10**13, 2**63)
    for unit in (1, 1000)
    for offset in (-1, 0, 1)
]
EXPIRY_OPTIONS = [b"EX", b"PX", b"EXAT", b"PXAT"]
EXPIRE_COMMANDS = dict(
    zip([b"EXPIRE", b"PEXPIRE", b"EXPIREAT", b"PEXPIREAT"], EXPIRY_OPTIONS, strict=True)
)
TTL_COMMANDS = [b"TTL", b"PTTL", b"EXPIRETIME", b"PEXPIRETIME"]
WRONG_WORDS = [b"", b"x", b"NXX", b"a b", b"a\r\nb", b"\xc3\xa9\xff", b"x\x00y", b"%s", b"GT"]
# Redis's order of bytes above 127 depends on the processor, so none is the end of a range.
PATTERN_PARTS = [
    *(bytes([byte]) for byte in b"aaabA****??[[]]^-\\!.\n\x00"),
    *(b"[a-b]", b"[b-A]", b"[^a]", b"[a-]", b"[*-\\]", b"[\\]a]", b"?\xff?", b"n1"),
]


class RandomCommands:
    """The same seed gives the same commands."""

    def __init__(self, seed: int) -> None:
        self._rng = rng = random.Random(seed)
        self._hours = iter(rng.sample(range(1, 1_000_000), 20_000))

    def take(self, least: int) -> list[Request]:
        """Return at least this many commands, ending with a complete sequence."""
        singles = {
            self._simple: 40,
            self._set: 22,
            self._getex: 5,
            self._expire: 12,
            self._connection: 12,
            self._whole_database: 3,
            self._unknown: 1,
        }
        sequences = [self._switch, self._auth, self._counter, self._floats, self._extreme_expiry]
        sequences += [self.transaction]
        weights = singles | dict.fromkeys(sequences, 2)
        requests: list[Request] = []
        while len(requests) < least:
            (step,) = self._rng.choices([*weights], [*weights.values()])
            if step in singles:
                name, *arguments = step()
                requests.append([self._any_case(name), *self._any_length(arguments)])
            else:
                requests += step()
        return requests

    def runs_on_one_key(self, count: int) -> Iterator[Request]:
        """Yield runs of reads and of increments, which the listener combines, between writes."""
        for _ in range(count):
            yield self._one([b"DEL", b"a"], [b"SET", b"a", self._value()])
            for _ in range(self._one(1, 3, 12)):
                yield self._one(
                    [self._one(b"INCR", b"DECR"), b"a"],
                    [self._one(b"INCRBY", b"DECRBY"), b"a", self._integer()],
                    [b"INCRBY", b"a", self._integer()],
                    [b"EXPIRE", b"a", self._time(b"EX")],
                )
            for name in self._some([b"GET", b"STRLEN", b"TTL", b"EXISTS", b"MGET"], 0, 4):
                yield [name, b"a", *self._some([b"b"], 0, name == b"MGET")]

    def pattern(self) -> bytes:
        return b"".join(self._some(PATTERN_PARTS, 0, 4)) + self._one(b"", b"*")

    # --- arguments ------------------------------------------------------------------------------

    def _one(self, *choices):
        return self._rng.choice(choices)

    def _some(self, choices, least: int, most: int) -> list:
        return self._rng.choices(choices, k=self._rng.randint(least, most))

    def _rarely(self) -> bool:
        return self._rng.random() < 0.08

    def _any_case(self, word: bytes) -> bytes:
        return self._one(word, word.lower(), word.title())

    def _any_length(self, arguments: list[bytes]) -> list[bytes]:
        if not self._rarely():
            return arguments
        shorter = arguments[: self._rng.randint(0, len(arguments))]
        return self._one(shorter, [*arguments, self._one(*WRONG_WORDS[1:])])

    def _key(self) -> bytes:
        return self._one(*KEYS[:2] * 4, *KEYS)

    def _integer(self) -> bytes:
        return self._one(*NOT_INTEGERS) if self._rarely() else b"%d" % self._one(*INTEGERS)

    def _password(self) -> bytes:
        return self._one(PASSWORD, PASSWORD, b"wrong", b"")

    def _value(self) -> bytes:
        binary = self._rng.randbytes(self._one(0, 1, 20, 3_000))
        return self._one(self._integer(), self._integer(), binary, self._one(*NOT_INTEGERS, b"NX"))

    def _time(self, option: bytes) -> bytes:
        if self._rarely():
            return self._one(*NOT_INTEGERS)
        if self._rarely():
            return self._one(b"0", b"-1", b"-100000", b"1" if option.endswith(b"AT") else b"0")
        return self._valid_time(option)

    def _valid_time(self, option: bytes) -> bytes:
        if option.endswith(b"AT"):
            time_ms = 1000 * ABSOLUTE_S_MIN + self._one(0, 1, 499, 500, 1000, 7_000_000)
        else:
            time_ms = 3_600_000 * next(self._hours)
        return b"%d" % (time_ms if option.startswith(b"P") else time_ms // 1000)

    def _options(self, names: list[bytes]) -> list[bytes]:
        words = []
        for name in self._rng.choices(names, k=self._one(0, 0, 1, 1, 1, 2, 2, 3, 4)):
            words.append(self._one(*WRONG_WORDS) if self._rarely() else self._any_case(name))
            if name in EXPIRY_OPTIONS:
                words.append(self._time(name))
        return words

    # --- single commands ------------------------------------------------------------------------

    def _simple(self) -> Request:
        key, keys = self._key(), self._some(KEYS, 1, 4)
        reads = [b"GET", b"GET", b"STRLEN", b"TYPE", *TTL_COMMANDS]
        return self._one(
            *([name, key] for name in (*reads, b"GETDEL", b"PERSIST", b"INCR", b"DECR")),
            *([name, key, self._integer()] for name in (b"INCRBY", b"DECRBY")),
            *([name, key, self._value()] for name in (b"SETNX", b"GETSET")),
            *([name, *keys] for name in (b"MGET", b"EXISTS")),
            [self._one(b"DEL", b"UNLINK"), *keys],
            [b"MSET", *(word for key in keys for word in (key, self._value()))],
            [b"SETEX", key, self._time(b"EX"), self._value()],
            [b"PSETEX", key, self._time(b"PX"), self._value()],
        )

    def _set(self) -> Request:
        names = [*[b"NX", b"XX", b"GET", b"KEEPTTL"] * 2, *EXPIRY_OPTIONS, b"PERSIST"]
        return [b"SET", self._key(), self._value(), *self._options(names)]

    def _getex(self) -> Request:
        names = [*[*EXPIRY_OPTIONS, b"PERSIST"] * 3, b"KEEPTTL", b"NX", b"GET"]
        return [b"GETEX", self._key(), *self._options(names)]

    def _expire(self) -> Request:
        name = self._one(*EXPIRE_COMMANDS)
        conditions = self._options([b"NX", b"XX", b"GT", b"LT"])
        return [name, self._key(), self._time(EXPIRE_COMMANDS[name]), *conditions]

    def _whole_database(self) -> Request:
        if self._rarely():
            return [b"FLUSHDB", *self._options([b"SYNC", b"ASYNC"])]
        if self._one(True, False):
            return [b"KEYS", self.pattern()]
        options = [
            [b"MATCH", self.pattern()],
            [b"MATCH", self.pattern()],
            [b"COUNT", self._integer()],
            [b"TYPE", self._one(b"string", b"STRING", b"hash", b"", b"string\xff")],
        ]
        request = [b"SCAN", self._one(b"x", b" 0", b"0.0", b"%d" % 2**64, *[b"0"] * 20)]
        for name, argument in self._some(options, 0, 3):
            request += [self._any_case(name), argument]
        return request

    def _connection(self) -> Request:
        name = self._one(b"", b"worker-1", b"~!", b"a b", b"\xff", b"a\n")
        hello = [b"HELLO", self._one(b"2", b"3", b"2", b"3", self._integer())]
        for option in self._some(
            [[b"SETNAME", name], [b"AUTH", b"default", self._password()]], 0, 2
        ):
            hello += [self._any_case(option[0]), *option[1:]]
        setting = self._one(b"save", b"appendonly", b"databases", b"maxmemory-policy", b"x")
        return self._one(
            hello,
            hello,
            [b"SELECT", self._one(b"-1", b"16", b"%d" % 2**31, *NOT_INTEGERS)],
            [b"PING", *self._some([self._value()], 0, 1)],
            [b"ECHO", self._value()],
            [b"CLIENT", self._any_case(b"SETNAME"), name],
            [b"CLIENT", self._any_case(self._one(b"GETNAME", b"GETNAME", b"ID"))],
            [self._one(b"CLIENT", b"COMMAND", b"CONFIG"), self._one(*WRONG_WORDS)],
            [b"CONFIG", self._any_case(b"GET"), setting],
            [b"COMMAND", self._any_case(b"COUNT")],
            [b"INFO", *self._some([b"server", b"ALL", b"x"], 0, 2)],
            [b"RESET"],
        )

    def _unknown(self) -> Request:
        words = [*WRONG_WORDS, b"y" * 100, b"z" * 200]
        return [self._one(b"GETT", *words), *self._some(words, 0, 4)]

    # --- sequences ------------------------------------------------------------------------------

    def _switch(self) -> Iterator[Request]:
        yield [b"HELLO", self._one(b"2", b"3", b"3")]
        yield [b"SELECT", b"%d" % self._one(*DATABASES)]

    def _auth(self) -> Iterator[Request]:
        """The user is always `default`, because the listener ignores the name."""
        users = self._one(0, 1, 1, 1, 2) * [b"default"]
        yield [b"AUTH"] if self._rarely() else [b"AUTH", *users, self._password()]

    def _counter(self) -> Iterator[Request]:
        key = self._key()
        yield self._one([b"DEL", key], [b"SET", key, self._integer(), b"KEEPTTL"])
        for _ in range(3):
            name = self._one(b"INCR", b"DECR")
            yield self._one([name, key], [name + b"BY", key, self._integer()])
        yield [b"GET", key]

    def _floats(self) -> Iterator[Request]:
        """An inexact sum is overwritten, because its last digits can differ."""
        key, is_exact = self._key(), self._one(True, False)
        numbers = EXACT_FLOATS if is_exact else FLOATS
        yield self._one([b"DEL", key], *[[b"SET", key, self._one(*numbers), b"KEEPTTL"]] * 3)
        yield [b"INCRBYFLOAT", *self._any_length([key, self._one(*numbers)])]
        yield [b"GET", key] if is_exact else [b"SET", key, self._value(), b"XX", b"KEEPTTL"]

    def transaction(self) -> Iterator[Request]:
        """A transaction in a form that the listener accepts."""
        form = self._one(self._on_one_key, self._on_one_key, self._plain_sets, self._deletes)
        yield [self._any_case(b"MULTI")]
        for request in form():
            if self._rarely() and self._rarely():
                yield self._one([b"MULTI"], [b"GET"], [b"DISCARD", b"x"])
            yield request
        yield [b"DISCARD"] if self._rarely() else [self._any_case(b"EXEC")]
        if self._rarely():
            yield self._one([b"EXEC"], [b"DISCARD"], [b"EXEC", b"x"])

    def _on_one_key(self) -> Iterator[Request]:
        key = self._key()
        for step in self._some([self._simple] * 3 + [self._set, self._getex, self._expire], 0, 6):
            name, *arguments = step()
            if name in (b"MGET", b"EXISTS", b"DEL", b"UNLINK"):
                yield [name, *[key] * len(arguments)]
            else:
                yield [name, key, *(arguments[1:2] if name == b"MSET" else arguments[1:])]

    def _plain_sets(self) -> Iterator[Request]:
        keys: list[bytes] = []
        for key in self._some(KEYS[:5], 1, 5):
            other, option = self._key(), self._one(*EXPIRY_OPTIONS)
            request = self._one(
                [b"SET", key, self._value()],
                [b"SET", key, self._value(), option, self._valid_time(option)],
                [b"SETEX", key, self._valid_time(b"EX"), self._value()],
                [b"PSETEX", key, self._valid_time(b"PX"), self._value()],
                [b"MSET", key, self._value(), other, self._value()],
            )
            keys += [key, other] if request[0] == b"MSET" else [key]
            yield request
            for name in self._some([*EXPIRE_COMMANDS], 0, 2):
                time = b"0" if self._rarely() else self._valid_time(EXPIRE_COMMANDS[name])
                yield [name, self._one(*keys), time]

    def _deletes(self) -> Iterator[Request]:
        for name in self._some([b"DEL", b"UNLINK"], 1, 3):
            yield [name, *self._some(KEYS, 1, 3)]

    def _extreme_expiry(self) -> Iterator[Request]:
        """The expiry is then removed, because the listener shortens the longest ones."""
        key, time = self._key(), b"%d" % self._one(*EXTREME_TIMES)
        yield [b"SET", key, b"1"]
        yield self._one(
            [b"SET", key, b"2", self._one(*EXPIRY_OPTIONS), time],
            [b"GETEX", key, self._one(*EXPIRY_OPTIONS), time],
            [self._one(b"SETEX", b"PSETEX"), key, time, b"2"],
            [self._one(*EXPIRE_COMMANDS), key, time],
        )
        yield self._one([b"INCR", key], [self._one(*TTL_COMMANDS), key])
        yield [b"PERSIST", key]


def inline(request: Request, rng: random.Random) -> bytes:
    """Return a request as a line, with any of the ways to quote each word."""
    words = []
    for word in request:
        escaped = (b"%c" % byte if 64 < byte < 91 else b"\\x%02x" % byte for byte in word)
        forms = [b'"%b"' % b"".join(escaped)]
        if not {*word} & {*b"\x00\n\\"}:
            forms.append(b"'%b'" % word.replace(b"'", b"\\'"))
        if word.isalnum():
            forms += [word] * 3
        words.append(rng.choice(forms))
    return rng.choice([b" ", b" \t"]).join(words) + rng.choice([b"\r\n", b"\n", b" \r\n\r\n"])
