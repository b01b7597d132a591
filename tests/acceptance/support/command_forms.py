"""Generates the forms of a server's write commands from its COMMAND DOCS.

A form has at most two options, in every order and also after the keyword arguments that should
follow them, or else all options, forwards and backwards. A repeatable argument appears once or twice.
"""

import itertools

from keyspace import FUTURE_MS, pairs

# The values of arguments, by `command.name` or `name`. Each value gives a form of its own. An
# argument that is not listed is 1.
VALUES = {
    "seconds": [5000, 0],
    "milliseconds": [5_000_000],
    "unix-time-seconds": [FUTURE_MS // 1000],
    "unix-time-milliseconds": [FUTURE_MS, 1],
    "numkeys": [1, 2],
    "numfields": [1, 2],
    "numids": [1, 2],
    "ttl": [0, FUTURE_MS // 2],
    "serialized-value": ["{payload}"],
    "timeout": ["0.001"],
    "value": [7],
    "setbit.value": [0, 1],
    "field": ["a", "new"],
    "member": ["a", "new"],
    "element": ["a"],
    "pivot": ["b"],
    "score": ["0.5", 9],
    "weight": ["0.1"],
    "count": [2],
    "increment": [3],
    "float": ["0.1"],
    "hincrbyfloat.increment": ["0.1"],
    "incrbyfloat.increment": ["0.1"],
    "upperbound": [5],
    "encoding": ["u4"],
    "stop": [2],
    "max": [2],
    "zremrangebylex.min": ["-"],
    "zremrangebylex.max": ["[b"],
    "zrangestore.min": [0, "-", 3],
    "zrangestore.max": [2, "+"],
    "longitude": ["13.4"],
    "latitude": ["38.1"],
    "radius": [200],
    "width": [400],
    "height": [400],
    "by-pattern": ["{weights}:*", "nosort"],
    "get-pattern": ["#"],
    "ifdeq-digest": ["{digest}"],
    "ifdne-digest": ["0" * 16],
    "group": ["g"],
    "xgroup|create.group": ["new"],
    "consumer": ["c", "new"],
    "min-idle-time": [0],
    "id": ["2-0", "5-0"],
    "xadd.id": ["900-0", "900-*"],
    "xreadgroup.id": [">", 0],
    "xreadgroup.milliseconds": [1],
    "last-id": ["900-0"],
    "lastid": ["6-0"],
    "stream-id": ["2-0"],
    "entries-added": [900],
    "threshold": [3],
    "xadd.field": ["a"],
    "xadd.count": [2, 10],
    "xtrim.count": [2, 10],
    "num-vertices": ["3 12 37 16 37"],
    "geosearchstore.member": ["a"],
    "georadiusbymember.member": ["a"],
}


def write_commands(server):
    """Maps the name of each write command to its group and arguments."""
    docs = {name: pairs(it) for name, it in pairs(server.call("COMMAND", "DOCS")).items()}
    for doc in list(docs.values()):
        docs |= {name: pairs(it) for name, it in pairs(doc.get(b"subcommands", [])).items()}
    names = server.call("COMMAND", "LIST", "FILTERBY", "ACLCAT", "write")
    return {
        name.decode(): (docs[name][b"group"].decode(), docs[name].get(b"arguments", []))
        for name in sorted(names)
    }


def forms(command, arguments):
    """Lists of arguments, in which `{key}` stands for each key."""
    unique = dict.fromkeys(map(tuple, sequences(command, arguments)))
    return [[*command.split("|"), *form] for form in unique]


def is_optional(argument):
    return "optional" in argument.get(b"flags", [])


def starts_with_token(argument):
    inner = [pairs(it) for it in argument.get(b"arguments", [])]
    return b"token" in argument or any(map(starts_with_token, inner[:1]))


def sequences(command, arguments):
    arguments = [pairs(it) for it in arguments]
    options = [at for at, it in enumerate(arguments) if is_optional(it)]
    subsets = [it for size in (0, 1, 2) for it in itertools.combinations(options, size)]
    for subset in dict.fromkeys([*subsets, tuple(options)]):
        used = [at for at in range(len(arguments)) if at in subset or at not in options]
        movable = [at for at in used if starts_with_token(arguments[at])]
        orders = itertools.permutations(movable) if len(subset) <= 2 else [movable, movable[::-1]]
        for order in orders:
            moved = dict(zip(movable, order, strict=True))
            parts = [choices(command, arguments[moved.get(at, at)]) for at in used]
            yield from (list(itertools.chain(*it)) for it in combinations(parts))


def combinations(parts, limit=64):
    """All combinations, or else some that contain every choice of every part."""
    everything = list(itertools.islice(itertools.product(*parts), limit + 1))
    if len(everything) <= limit:
        return everything
    first = [part[0] for part in parts]
    return [
        [*first[:at], choice, *first[at + 1 :]] for at, part in enumerate(parts) for choice in part
    ]


def choices(command, argument):
    name = argument[b"name"].decode()
    match argument[b"type"]:
        case b"pure-token":
            found = [[]]
        case b"key":
            found = [["{key}"]]
        case b"oneof":
            found = [form for it in argument[b"arguments"] for form in choices(command, pairs(it))]
        case b"block":
            found = list(sequences(command, argument[b"arguments"]))
        case _:
            values = VALUES.get(f"{command}.{name}", VALUES.get(name, [1]))
            found = [str(value).split() for value in values]
    token = [argument[b"token"].decode()] if b"token" in argument else []
    flags = argument.get(b"flags", [])
    if "multiple" in flags:
        found.append(found[0] + (token if "multiple_token" in flags else []) + found[-1])
    return [token + form for form in found]
