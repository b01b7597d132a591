"""Dependencies between parameters, which OpenAPI can state only in prose."""

import schemathesis


@schemathesis.hook
def filter_case(context, case):
    body = case.body if isinstance(case.body, dict) else {}
    # A pattern cannot bound an ID at 2^63, nor a length an owner's bytes.
    ids = [part.get(name) for part in (body, case.query or {}, case.path_parameters or {})
           for name in ("id", "lease")]
    if any(isinstance(it, str) and it.isdecimal() and int(it) >= 2**63 for it in ids):
        return False
    if isinstance(body.get("owner"), str) and len(body["owner"]) in range(257, 1025):
        return False
    # An empty number counts as absent.
    if (case.query or {}).get("db") == "":
        return False
    # The test would wait that long.
    if isinstance(body.get("wait_ms"), int | float) and 100 < body["wait_ms"] <= 3_600_000:
        return False
    is_raw = str((case.query or {}).get("raw")).lower() in ("", "true", "1")
    return case.method != "PUT" or is_raw == (case.media_type == "application/octet-stream")
