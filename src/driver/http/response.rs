//! Responses, and the statuses of command errors.

use std::io::Write as _;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use raftkv_proto::http::Request;
use raftkv_proto::integer::push_integer;
use raftkv_proto::reply::{OVER_LARGE_MEMORY, TOO_MANY_CLIENTS};
use serde::Serialize;

pub(super) const JSON: &str = "application/json";
pub(super) const TEXT: &str = "text/plain; charset=utf-8";
/// The start of the year 10000 in Unix seconds. An HTTP date has a four-digit year.
const END_OF_DATES_S: u64 = 253_402_300_800;

/// Output in chunks, which are not joined because they may be long.
pub(crate) type Body = Vec<Bytes>;

/// Copies a body that is known to be short.
pub(crate) fn append(body: Body, out: &mut Vec<u8>) {
    body.iter().for_each(|chunk| out.extend_from_slice(chunk));
}

/// How a request wants its response delivered.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Framing {
    pub(crate) is_head: bool,
    pub(crate) is_http_10: bool,
    pub(crate) keeps_alive: bool,
}

impl Framing {
    pub(crate) fn of(request: &Request) -> Framing {
        let is_http_10 = request.is_http_10;
        let keeps_alive = !request.lists("connection", "close")
            && (!is_http_10 || request.lists("connection", "keep-alive"));
        Framing { is_head: request.method() == b"HEAD", is_http_10, keeps_alive }
    }

    pub(crate) fn closing(self) -> Framing {
        Framing { keeps_alive: false, ..self }
    }

    /// What precedes and what follows a chunk of this length in a streamed response.
    pub(crate) fn around_chunk(self, length: usize) -> (String, &'static str) {
        if self.is_http_10 { Default::default() } else { (format!("{length:x}\r\n"), "\r\n") }
    }
}

#[derive(Debug)]
pub(super) struct Response {
    pub(crate) status: u16,
    pub(crate) etag: Option<u64>,
    content_type: &'static str,
    header: Option<(&'static str, &'static str)>,
    body: Body,
}

impl Response {
    pub(crate) fn ok(content_type: &'static str, body: impl Into<Bytes>) -> Response {
        Response::in_chunks(content_type, vec![body.into()])
    }

    pub(crate) fn in_chunks(content_type: &'static str, body: Body) -> Response {
        Response { status: 200, etag: None, content_type, header: None, body }
    }

    pub(crate) fn not_modified(etag: Option<u64>) -> Response {
        Response { status: 304, etag, ..Response::ok(TEXT, "") }
    }

    pub(crate) fn json(value: &impl Serialize) -> Response {
        let mut body = Vec::with_capacity(256);
        serde_json::to_writer(&mut body, value).expect("maps have string keys");
        body.push(b'\n');
        Response::ok(JSON, body)
    }

    pub(crate) fn error(status: u16, code: &str, message: &str) -> Response {
        let body = serde_json::json!({"error": {"code": code, "message": message}});
        Response::json(&body).with_status(status)
    }

    /// Gives an [`error`](Response::error) another body, which `body_of` makes from its message.
    pub(crate) fn reshaped(self, body_of: impl FnOnce(&str) -> serde_json::Value) -> Response {
        let own: serde_json::Value =
            serde_json::from_slice(&self.body.concat()).unwrap_or_default();
        let body = body_of(own["error"]["message"].as_str().unwrap_or_default());
        Response { body: Response::json(&body).body, ..self }
    }

    pub(crate) fn invalid(message: impl AsRef<str>) -> Response {
        Response::error(400, "invalid", message.as_ref())
    }

    pub(crate) fn precondition_failed() -> Response {
        Response::error(
            412,
            "precondition_failed",
            "the condition does not hold; nothing was changed",
        )
    }

    pub(crate) fn from_error(error: &str) -> Response {
        let (prefix, message) = error.split_once(' ').unwrap_or((error, ""));
        let (status, code) = match prefix {
            "NOAUTH" | "WRONGPASS" => (401, "unauthorized"),
            "DENIED" => (403, "protected_mode"),
            "NOPERM" => (403, "forbidden"),
            "NOLEASE" => (404, "no_lease"),
            "WRONGTYPE" => (409, "wrong_type"),
            "COMPACTED" => (410, "compacted"),
            // Clients and load balancers would take a 5xx status to the next node, and crash that.
            "PANICKED" => (422, "panicked"),
            "CLUSTERDOWN" | "TRYAGAIN" | "READONLY" => (503, "unavailable"),
            "LOADING" => (503, "loading"),
            "INDOUBT" => (504, "indoubt"),
            _ if error == OVER_LARGE_MEMORY || error == TOO_MANY_CLIENTS => (503, "overloaded"),
            "OOM" => (507, "out_of_memory"),
            "MISCONF" => (507, "out_of_disk"),
            // The cluster's sizes may be below this node's.
            _ if message.starts_with("argument is larger")
                || message.starts_with("command is larger") =>
            {
                (413, "too_large")
            }
            _ => (400, "invalid"),
        };
        Response::error(status, code, message)
    }

    pub(crate) fn with(self, name: &'static str, value: &'static str) -> Response {
        Response { header: Some((name, value)), ..self }
    }

    pub(crate) fn with_status(self, status: u16) -> Response {
        let response = Response { status, ..self };
        match status {
            401 => response.with("WWW-Authenticate", "Basic realm=\"raftkv\", charset=\"UTF-8\""),
            503 => response.with("Retry-After", "1"),
            _ => response,
        }
    }

    pub(crate) fn with_etag(self, revision: i64) -> Response {
        Response { etag: Some(revision as u64), ..self }
    }

    /// Writes the head, and returns the body that must follow it.
    pub(crate) fn write_head(self, framing: Framing, out: &mut Vec<u8>) -> Body {
        write_common_head(self.status, out);
        if let Some(revision) = self.etag {
            out.extend_from_slice(b"ETag: \"");
            push_integer(out, revision as i64);
            out.extend_from_slice(b"\"\r\n");
        }
        let mut put =
            |parts: &[&str]| parts.iter().for_each(|part| out.extend_from_slice(part.as_bytes()));
        if let Some((name, value)) = &self.header {
            put(&[name, ": ", value, "\r\n"]);
        }
        let connection = match (framing.keeps_alive, framing.is_http_10) {
            (false, _) => "Connection: close\r\n",
            (true, true) => "Connection: keep-alive\r\n",
            (true, false) => "",
        };
        if self.status == 304 {
            put(&[connection, "\r\n"]);
            return Body::new();
        }
        put(&[connection, "Content-Type: ", self.content_type, "\r\nContent-Length: "]);
        push_integer(out, self.body.iter().map(Bytes::len).sum::<usize>() as i64);
        out.extend_from_slice(b"\r\n\r\n");
        if framing.is_head { Body::new() } else { self.body }
    }
}

/// Writes the status line and the headers that every response has.
pub(super) fn write_common_head(status: u16, out: &mut Vec<u8>) {
    for part in ["HTTP/1.1 ", status_line(status), "\r\n"] {
        out.extend_from_slice(part.as_bytes());
    }
    // The simulator has no HTTP clients, so this clock does not affect its determinism.
    let now = SystemTime::now();
    if now.duration_since(UNIX_EPOCH).is_ok_and(|unix| unix.as_secs() < END_OF_DATES_S) {
        write!(out, "Date: {}\r\n", httpdate::HttpDate::from(now))
            .expect("a Vec accepts all writes");
    }
    out.extend_from_slice(b"Cache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\n");
}

pub(super) fn status_line(status: u16) -> &'static str {
    match status {
        200 => "200 OK",
        304 => "304 Not Modified",
        400 => "400 Bad Request",
        401 => "401 Unauthorized",
        403 => "403 Forbidden",
        404 => "404 Not Found",
        405 => "405 Method Not Allowed",
        408 => "408 Request Timeout",
        409 => "409 Conflict",
        410 => "410 Gone",
        412 => "412 Precondition Failed",
        413 => "413 Request Entity Too Large",
        414 => "414 URI Too Long",
        422 => "422 Unprocessable Content",
        423 => "423 Locked",
        429 => "429 Too Many Requests",
        431 => "431 Request Header Fields Too Large",
        501 => "501 Not Implemented",
        503 => "503 Service Unavailable",
        504 => "504 Gateway Timeout",
        507 => "507 Insufficient Storage",
        _ => "500 Internal Server Error",
    }
}
