"""Seeded random requests for etcd's API, on so few keys and leases that they often meet.

They avoid the cases in which etcd's answer is an accident of its implementation. Each has a comment.
"""

import random

from etcd_calls import HOUR_S

KEYS = (
    *(b"\0", b"\0\0", b"a", b"a\0", b"a/", b"a/1", b"a/2", b"a/\xff", b"a0", b"a\xff", b"a\xff\xff"),
    *(b"b", b"b/" + b"long" * 80, b"c", b"\x7f", b"\x80", b"\xff", b"\xff\0", b"\xff\xff"),
)
VALUES = (b"", b"\0", b"1", b"10", b"2", b"\xff", b"v" * 300)
LEASES = (1, 2, 255, 2**32, 2**63 - 1, -1, -(2**63))
COMPARED_FIELDS = {
    "VERSION": "version",
    "CREATE": "create_revision",
    "MOD": "mod_revision",
    "VALUE": "value",
    "LEASE": "lease",
}


def covers(span, key):
    start, end = span["key"] or b"\0", span.get("range_end")
    return key == start if not end else start <= key and (end == b"\0" or key < end)


def flatten(operations):
    for operation in operations:
        if nested := operation.get("request_txn"):
            yield from flatten(nested["success"] + nested["failure"])
        else:
            yield operation


def writes_a_key_twice(operations):
    flat = list(flatten(operations))
    keys = [it["request_put"]["key"] for it in flat if "request_put" in it]
    spans = [it["request_delete_range"] for it in flat if "request_delete_range" in it]
    return len(set(keys)) < len(keys) or any(covers(span, key) for span in spans for key in keys)


class Requests(random.Random):
    """The caller keeps `revision` and `compacted` up to date."""

    revision, compacted = 1, 0
    # A serializable read on a follower may be stale.
    may_be_serializable = True

    def chance(self, probability):
        return self.random() < probability

    def sometimes(self, probability, **fields):
        return {name: value for name, value in fields.items() if self.chance(probability)}

    def key(self):
        return b"" if self.chance(0.005) else self.choice(KEYS)

    def span(self, wide=0.6):
        key = self.key()
        if not self.chance(wide):
            return {"key": key}
        first, second = sorted(self.sample(KEYS, 2))
        forms = [
            *[(first, second)] * 3,
            *[(b"\0", b"\0")] * 2,
            (key, b"\0"),
            (b"a/", b"a0"),
            (key, key + b"\0"),
            (key, key),
            (second, first),
        ]
        return dict(zip(("key", "range_end"), self.choice(forms), strict=True))

    def near_revision(self):
        if self.chance(0.2):
            edges = (1, self.compacted, self.revision)
            return max(1, self.choice(edges) + self.choice((-1, 0, 1)))
        return self.randint(max(1, self.compacted, self.revision - 60), self.revision)

    def range(self):
        limits = (f"{end}_{it}_revision" for end in ("min", "max") for it in ("mod", "create"))
        request = self.span(0.8) | self.sometimes(0.1, **{it: self.near_revision() for it in limits})
        request |= self.sometimes(0.15, keys_only=True, count_only=True)
        request |= self.sometimes(0.2, serializable=self.may_be_serializable)
        request |= self.sometimes(
            0.4,
            limit=self.choice((-1, 1, 1, 2, 3, 5, 2**63 - 1)),
            revision=self.near_revision(),
            sort_order=self.choice(("ASCEND", "DESCEND")),
            sort_target=self.choice(("VERSION", "CREATE", "MOD", "VALUE")),
        )
        # Given a target without an order, etcd applies the limit before it sorts.
        if "sort_target" in request and "sort_order" not in request:
            request.pop("limit", None)
        # Without the values, the comparison could not tell which keys tie.
        if request.get("sort_target") == "VALUE":
            request.pop("keys_only", None)
        return request

    def put(self):
        request = {"key": self.key()} | self.sometimes(0.3, prev_kv=True, lease=self.choice(LEASES))
        request |= self.sometimes(0.08, ignore_value=True, ignore_lease=True)
        return request | self.sometimes(
            0.1 if "ignore_value" in request else 1, value=self.choice(VALUES)
        )

    def delete_range(self):
        return self.span(0.2) | self.sometimes(0.5, prev_kv=True)

    def compare(self):
        target, field = self.choice(list(COMPARED_FIELDS.items()))
        operands = {"VERSION": range(4), "VALUE": VALUES, "LEASE": (0, 0, *LEASES)}
        operand = self.choice(operands.get(target, (0, self.near_revision())))
        result = self.choice(("EQUAL", "NOT_EQUAL", "GREATER", "LESS"))
        return self.span(0.25) | {"target": target, "result": result} | self.sometimes(0.95, **{field: operand})

    def branch(self, depth):
        kinds = ("range", "put", "delete_range", "txn")
        while True:
            chosen = self.choices(kinds, (3, 4, 1, 1.5 if depth < 3 else 0), k=self.randrange(5))
            operations = [
                {f"request_{kind}": self.txn(depth + 1) if kind == "txn" else getattr(self, kind)()}
                for kind in chosen
            ]
            # etcd overlooks some overlapping writes, and can then crash. Fixed requests cover the rest.
            if not writes_a_key_twice(operations):
                return operations

    def txn(self, depth=0):
        return {
            "compare": [self.compare() for _ in range(self.choice((0, 1, 1, 1, 2, 3)))],
            "success": self.branch(depth),
            "failure": self.branch(depth),
        }

    def lease(self):
        return {"ID": self.choice(LEASES)}

    def call(self):
        """Return the name and the fields of a unary call."""
        calls = {
            "Range": (30, self.range),
            "Put": (25, self.put),
            "DeleteRange": (5, self.delete_range),
            "Txn": (25, self.txn),
            "LeaseGrant": (6, lambda: self.lease() | {"TTL": self.randint(1, 9) * HOUR_S}),
            "LeaseRevoke": (2, self.lease),
            "LeaseKeepAlive": (2, self.lease),
            "LeaseTimeToLive": (4, lambda: self.lease() | self.sometimes(0.8, keys=True)),
            "LeaseLeases": (1, dict),
        }
        (name,) = self.choices(list(calls), [weight for weight, _ in calls.values()])
        return name, calls[name][1]()

    def watch(self):
        filters = self.choice((["NOPUT"], ["NODELETE"], ["NOPUT", "NODELETE"]))
        request = self.span(0.8) | self.sometimes(0.3, filters=filters, watch_id=self.randint(1, 99))
        start = self.choice((0, self.near_revision(), self.near_revision(), self.revision + 9))
        # etcd 3.4 loses the deletions of the revision at which it has compacted.
        start += start == self.compacted != 0
        return request | {"start_revision": start} | self.sometimes(0.5, prev_kv=True)
