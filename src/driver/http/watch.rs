//! `KWATCH` messages as Server-Sent Events.

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_proto::reply_decoder::{ReplyDecoder, Value};

use super::json::Json;
use super::response::{Framing, write_common_head};

pub(super) fn begin(framing: Framing, revision: i64, out: &mut Vec<u8>) {
    let coding = if framing.is_http_10 { "" } else { "Transfer-Encoding: chunked\r\n" };
    let head = format!(
        "Content-Type: text/event-stream\r\n{coding}\
         X-Accel-Buffering: no\r\nConnection: close\r\n\r\n"
    );
    write_common_head(200, out);
    out.extend_from_slice(head.as_bytes());
    if !framing.is_head {
        // An id without data moves a client's resume point and fires no event.
        chunk(framing, format!("retry: 500\nid: {revision}\n\n").into_bytes(), out);
    }
}

/// Returns whether the watch continues.
pub(super) fn forward(framing: Framing, mut messages: &[u8], out: &mut Vec<u8>) -> bool {
    let mut decoder = ReplyDecoder::new();
    while let Ok(Some(Value::Array(message))) = decoder.decode(&mut messages) {
        let [_, _, Value::Bulk(kind), Value::Integer(revision), details @ ..] = &message[..] else {
            continue;
        };
        // `compacted` has no id, so a client that reconnects gets a 410 and does not skip changes.
        let is_last = kind == b"compacted";
        let mut event =
            if is_last { "event: compacted\n".to_owned() } else { format!("id: {revision}\n") }
                .into_bytes();
        if kind != b"progress" {
            let mut fields =
                vec![("type", Json::Bytes(kind)), ("revision", Json::Number(*revision))];
            fields.extend(details.iter().enumerate().filter_map(
                |(position, detail)| match detail {
                    Value::Bulk(bytes) => {
                        Some((if position == 0 { "key" } else { "value" }, Json::Bytes(bytes)))
                    }
                    Value::Integer(ms) => Some(("expires_at_ms", Json::Number(*ms))),
                    _ => None,
                },
            ));
            event.extend_from_slice(b"data: ");
            serde_json::to_writer(&mut event, &Json::Object(fields))
                .expect("maps have string keys");
            event.push(b'\n');
        }
        event.push(b'\n');
        chunk(framing, event, out);
        if is_last {
            chunk(framing, Vec::new(), out);
            return false;
        }
    }
    true
}

fn chunk(framing: Framing, mut bytes: Vec<u8>, out: &mut Vec<u8>) {
    let (start, end) = framing.around_chunk(bytes.len());
    out.extend_from_slice(start.as_bytes());
    if bytes.len() > out.len().max(scaled(limits::COPIED_REPLY_BYTES)) {
        // Moving a long event within its buffer is several times faster than filling new pages.
        bytes.extend_from_slice(out);
        bytes.rotate_right(out.len());
        *out = bytes;
    } else {
        out.extend_from_slice(&bytes);
    }
    out.extend_from_slice(end.as_bytes());
}
