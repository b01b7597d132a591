"""Generates seeded random commands from differential.txt."""

import random

from harness import ROOT

BAD_ARGUMENTS = ["", "x", "-1", "0", "1.5", "nan", "COUNT", "99999999999999999999", "<any>"]
NAMES = [
    "g",
    "invoices",
    "consumers",
    "created_at",
    "commandes:été",
    "order events v2",
    "3f2b8c1e-7a4d-4e9b-b6c5-0d1e2f3a4b5c",
    "redisson__reliable_topic:{notifications}:9c1f04d27be84a6f8d35e0b7a1c2d3e4",
]
# These surround the lengths at which an encoding of Redis or raftkv changes.
NAME_LENGTHS = [15, 16, 31, 32, 63, 64, 65, 127, 128, 255, 256]
# Positions cluster inland, where the signs change, on the antimeridian, and near a pole.
CENTERS = [(13.4, 38.1), (0, 0), (180, -17), (-40, 82)]
# Returns an expression's values, also as text. The wording of library errors is not compared.
LUA = """
local function collect(next) local all = {} for a, b in next do all[#all + 1] = {a, b} end
  return all end
local function strings(n) local all = {} for i = 1, n do all[i] = 'k' end return all end
local function sorted(list) table.sort(list) return list end
local values = {pcall(function() return %s end)}
if not values[1] then return 'failed' end
for i, v in ipairs(values) do if type(v) == 'number' then values[i] = tostring(v) end end
return values
"""


def load_sections(file, split_line):
    sections = (ROOT / "tests/acceptance/commands" / file).read_text().split("\n== ")[1:]
    return {
        name: [split_line(line) for line in lines if line and not line.startswith("#")]
        for name, *lines in map(str.splitlines, sections)
    }


GRAMMAR = load_sections("differential.txt", str.split)


class Generator(random.Random):
    """`size` scales members, indexes and counts. Keys start with `prefix`."""

    def __init__(self, prefix, size=6):
        super().__init__(prefix)
        self.prefix, self.size, self.last_id = prefix, size, 0
        # Each kind has only two names, so that commands meet existing data.
        self.names = {
            f"{kind}-name": [self.choice(NAMES), f"{kind}-".ljust(self.choice(NAME_LENGTHS), "x")]
            for kind in ("group", "consumer", "field")
        }

    def symbol(self, name):
        scale = self.choice([6, self.size])
        match name:
            case "count":
                return [self.randrange(scale)]
            case "int":
                return [self.randrange(-scale, scale)]
            case "group-name" | "consumer-name" | "field-name":
                return [self.choice(self.names[name])]
            case "word":
                fields = self.names["field-name"]
                text = self.choice(["a", "b", "c", "", "é\r\n", "long" * 300, *fields])
                return [self.choice([text, self.randrange(self.size)])]
            case "position":
                # A smaller spread gives equal distances, whose order is not defined.
                longitude, latitude = self.choice(CENTERS)
                spread = self.choice([0.05, 0.5, 3])
                longitude = (longitude + self.uniform(-spread, spread) + 180) % 360 - 180
                return [f"{longitude:.7f}", f"{latitude + self.uniform(-spread, spread):.7f}"]
            case "fields":
                fields = self.expand(["{", "<word>", "}"])
                return ["FIELDS", len(fields), *fields]
            case "id":
                return [f"{max(0, self.last_id - self.randrange(2 * scale))}{self.sequence()}"]
            case "next":
                self.last_id += 1
                return [f"{self.last_id}{self.sequence() or '-*'}"]
        return self.expand(self.choice(GRAMMAR[name]))

    def sequence(self):
        return self.choice(["", "-0", "-0", "-1"])

    def expand(self, template):
        words, tokens = [], iter(template)
        for token in tokens:
            if token in ("[", "{"):
                group, depth = [], 1
                for inner in tokens:
                    depth += (inner in ("[", "{")) - (inner in ("]", "}"))
                    if depth == 0:
                        break
                    group.append(inner)
                for _ in range(self.randint(0, 1) if token == "[" else self.randint(1, 4)):
                    words += self.expand(group)
            elif (word := self.choice(token.split("|"))).startswith("<"):
                words += self.symbol(word[1:-1])
            else:
                words.append(word.replace("@", self.prefix))
        return words

    def command(self, topic):
        """Return a command, and whether it was mutated."""
        words = self.symbol(topic)
        if topic == "lua":
            return ["EVAL", LUA % " ".join(map(str, words)), 0], False
        if words[0] == "!":
            return words[1:], False
        at = self.randrange(1, len(words))
        if self.random() < 0.15:
            words[at : at + self.randint(0, 1)] = self.expand(
                self.sample(BAD_ARGUMENTS, self.randint(0, 1))
            )
            return words, True
        if self.random() < 0.1 and str(words[at]).startswith(self.prefix):
            words[at : at + 1] = self.symbol("any")
        return words, False

    def fill(self, topic):
        """Commands that give two keys of a type `size` elements each."""
        for number in (1, 2):
            members = self.sample(range(self.size * 3 // 2), self.size)
            pairs = [word for member in members for word in (self.randrange(self.size), member)]
            if topic == "stream":
                key, self.last_id = f"{self.prefix}x{number}", self.size
                yield from (["XADD", key, at + 1, "f", "v" * 200] for at in range(self.size))
                group, consumer = "email-senders", "worker-eu-west-1"
                yield ["XGROUP", "CREATE", key, group, 0]
                yield ["XREADGROUP", "GROUP", group, consumer, "STREAMS", key, ">"]
            else:
                name = {"hash": "HSET", "list": "RPUSH", "set": "SADD", "zset": "ZADD"}[topic]
                elements = members if topic in ("list", "set") else pairs
                yield [name, f"{self.prefix}{topic[0]}{number}", *elements]
