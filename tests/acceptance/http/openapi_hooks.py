"""Dependencies between parameters, which OpenAPI can state only in prose."""

import schemathesis


@schemathesis.hook
def filter_case(context, case):
    is_raw = str((case.query or {}).get("raw")).lower() in ("", "true", "1")
    return case.method != "PUT" or is_raw == (case.media_type == "application/octet-stream")
