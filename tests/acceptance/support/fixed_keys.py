"""Tables of short scenarios that start from keys with known contents, and run on two servers."""

import itertools
import shlex

import pytest
from harness import ROOT
from reference import REFERENCES

# The argument `T` stands for this time, which is in 2096.
FUTURE_MS = 4_000_000_000_000
# In stream `x`, group `g` has read up to 4 and has 2 and 3 pending. Group `g2` has read up to 2 and
# has 2 pending. `future` generates the same IDs on both servers, because its last ID is `T`.
FIXTURES = {
    "s": "SET s text",
    "n": "SET n 10",
    "real": "SET real 1.5",
    "ttl": "SET ttl 10 PXAT 4100000000000",
    "hll": "PFADD hll a b",
    "h": "HSET h a 1 b 2 c 3 ; HPEXPIREAT h 4100000000000 FIELDS 1 b",
    "l": "RPUSH l a b c",
    "set": "SADD set a b e",
    "z": "ZADD z 1 a 2 b 3 c",
    "geo": "GEOADD geo 13.36 38.11 a 15.08 37.5 b 2.3 48.8 c",
    "plain": "XADD plain 1 f v",
    "future": "XADD future T f v",
    "x": """XADD x 1 f v ; XADD x 2 f v ; XADD x 3 f v ; XADD x 4 f v ; XADD x 5 f v ;
        XGROUP CREATE x g 0 ; XREADGROUP GROUP g c COUNT 4 STREAMS x > ; XACK x g 1 4 ;
        XGROUP CREATE x g2 1 ; XREADGROUP GROUP g2 c COUNT 1 STREAMS x >""",
    "d": "",
    "none": "",
}


def expand(line):
    """Yield a list of commands for each choice among the `a|b` alternatives of a line."""
    words = shlex.split(line) if '"' in line else line.split()
    for choice in itertools.product(*(word.split("|") for word in words)):
        yield [
            [str(FUTURE_MS) if word == "T" else word for word in command]
            for is_separator, command in itertools.groupby(choice, ";".__eq__)
            if not is_separator
        ]


SETUP = {key: next(expand(line)) for key, line in FIXTURES.items()}


class Scenario:
    """Commands whose keys have the prefix `number:`, so that scenarios can share a pipeline."""

    def __init__(self, number, topic, commands):
        self.topic = topic
        self.text = " ; ".join(" ".join(word or '""' for word in it) for it in commands)
        names = {word: f"{number}:{word}" for it in commands for word in it if word in FIXTURES}
        self.keys = list(names.values())
        setup = [command for name in names for command in SETUP[name]]
        self.setup, self.commands = (
            [[names.get(word, word) for word in command] for command in it]
            for it in (setup, commands)
        )


def load_scenarios(file, server):
    """The scenarios of the sections whose first word is `server`."""
    found = []
    for section in (ROOT / "tests/acceptance/commands" / file).read_text().split("\n== ")[1:]:
        title, *lines = section.splitlines()
        name, topic = title.split(" ", 1)
        assert name in REFERENCES, title
        if name == server:
            lines = [line for line in lines if line and not line.startswith("#")]
            found += [(topic, commands) for line in lines for commands in expand(line)]
    return [Scenario(number, *it) for number, it in enumerate(found)]


def run_groups(connection, groups):
    """Send lists of commands in one pipeline, and return a list of replies for each."""
    replies = iter(connection.pipeline(*itertools.chain(*groups)))
    return [list(itertools.islice(replies, len(group))) for group in groups]


def report(differences):
    if differences:
        pytest.fail("\n".join([f"{len(differences)} differences:", *differences]), pytrace=False)
