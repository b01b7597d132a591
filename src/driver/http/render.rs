//! From a command's reply to a response.

use raftkv_proto::reply::{Protocol, Reply};
use raftkv_proto::reply_decoder::ReplyDecoder;
use raftkv_proto::unready::Unready;

use super::batch;
use super::batch::Kind;
use super::conditions::MISSING;
use super::coordination::Answer;
use super::json::Json;
use super::response::{Response, TEXT};

/// The response that a route promises. Variants carry the keys that the reply does not repeat.
#[derive(Debug)]
pub(super) enum Shape {
    Ok,
    Get,
    /// The value alone, with this content type.
    Bare(&'static str),
    Put(Vec<u8>),
    Delete(Vec<u8>),
    /// The first step of a two-step write. Only an error becomes a response.
    Revision,
    /// The first step of breaking a lock.
    IsLock,
    List,
    Batch(Vec<(Kind, Vec<u8>)>),
    Coordination(Answer),
    Watch,
    /// The RESP2 reply, as nested arrays.
    Nested,
    Document(&'static str),
    Health {
        needs_space: bool,
        drain_status: u16,
    },
}

impl Shape {
    pub(crate) fn is_first_step(&self) -> bool {
        matches!(self, Shape::Revision | Shape::IsLock)
    }

    pub(crate) fn render(&self, reply: &Reply) -> Response {
        let not_found = || Response::error(404, "not_found", "the key does not exist");
        match (self, reply, parts(reply)) {
            (Shape::Health { needs_space, drain_status }, ..) => {
                health(reply, *needs_space, *drain_status)
            }
            (Shape::Nested, Reply::Error(error), _) if error == "ERR no such key" => not_found(),
            (Shape::Nested, Reply::Error(error), _) if error.starts_with("NOGROUP") => {
                Response::error(404, "not_found", "the consumer group does not exist")
            }
            (_, Reply::Error(error), _) => Response::from_error(error),
            (Shape::Coordination(answer), ..) => answer.render(reply),
            (Shape::Nested, ..) => {
                let mut encoded = Vec::new();
                reply.encode(Protocol::Resp2, &mut encoded);
                let value = ReplyDecoder::new().decode(&mut &encoded[..]).ok().flatten();
                Response::json(&value.as_ref().map_or(Json::Null, Json::from))
            }
            (Shape::Ok, Reply::Integer(0), _)
            | (Shape::Put(_), Reply::Nil, _)
            | (Shape::Delete(_), _, [Reply::Integer(0), _]) => Response::precondition_failed(),
            (Shape::Ok, Reply::Integer(-1), _) => not_found(),
            (Shape::Ok, ..) => Response::ok(TEXT, "OK"),
            (Shape::Get | Shape::Bare(_), _, [found]) => match parts(found) {
                [_, _, Reply::Integer(revision), _, _, Reply::Bulk(value)] => match self {
                    Shape::Bare(content_type) => Response::ok(content_type, value.clone()),
                    _ => Response::json(&item(found, false)),
                }
                .with_etag(*revision),
                [] => not_found(),
                _ => Response::error(409, "wrong_type", "the key does not hold a string"),
            },
            (Shape::Put(key), Reply::Integer(revision), _) => {
                Response::json(&written(key, reply)).with_etag(*revision)
            }
            (Shape::Delete(key), _, [_, Reply::Array(counts)]) => {
                Response::json(&deleted(key, &counts[0]))
            }
            (Shape::Delete(key), count, _) => Response::json(&deleted(key, count)),
            (Shape::List, _, [revision, items, next]) => {
                let items =
                    Json::List(parts(items).iter().map(|found| item(found, true)).collect());
                Response::json(&Json::Object(vec![
                    ("revision", revision.into()),
                    ("items", items),
                    ("next", next.into()),
                ]))
            }
            (Shape::Batch(operations), ..) => batch::render(operations, reply),
            (Shape::Document(content_type), Reply::Text(body), _) => {
                Response::ok(content_type, body.clone())
            }
            _ => Response::error(504, "indoubt", "the command had an unexpected reply"),
        }
    }
}

pub(super) fn parts(reply: &Reply) -> &[Reply] {
    if let Reply::Array(parts) = reply { parts } else { &[] }
}

/// The revision of the only key in a `KINFO` reply.
pub(super) fn revision(items: &[Reply]) -> u64 {
    match items.first().map(parts) {
        Some([_, _, Reply::Integer(revision), ..]) => *revision as u64,
        _ => MISSING,
    }
}

/// An item of `KINFO` or `KLIST`.
pub(super) fn item(found: &Reply, with_type: bool) -> Json<'_> {
    let [key, kind, revision, ttl_ms, size, value, details @ ..] = parts(found) else {
        return Json::Null;
    };
    let value = match value {
        Reply::Nil => ("value", Json::Absent),
        Reply::Array(_) => ("elements", value.into()),
        _ => ("value", value.into()),
    };
    let mut fields = vec![("key", key.into()), value, ("revision", revision.into()), ttl(ttl_ms)];
    if with_type {
        fields.extend([("type", kind.into()), ("size", size.into())]);
    }
    if let [bytes, lease, lease_ms] = details {
        let lease_ms = ("lease_ttl_ms", ttl(lease_ms).1);
        fields.extend([("memory_bytes", bytes.into()), ("lease", lease.into()), lease_ms]);
    }
    Json::Object(fields)
}

pub(super) fn ttl(reply: &Reply) -> (&'static str, Json<'static>) {
    ("ttl_ms", if let Reply::Integer(ms @ 0..) = reply { Json::Number(*ms) } else { Json::Absent })
}

pub(super) fn written<'a>(key: &'a [u8], revision: &'a Reply) -> Json<'a> {
    Json::Object(vec![("key", Json::Bytes(key)), ("revision", revision.into())])
}

pub(super) fn deleted<'a>(key: &'a [u8], count: &Reply) -> Json<'a> {
    Json::Object(vec![
        ("key", Json::Bytes(key)),
        ("deleted", Json::Bool(*count == Reply::Integer(1))),
    ])
}

/// The response of `/health`, which `needs_space`, or of `/readyz`. etcd's clients read the field `health`.
fn health(reply: &Reply, needs_space: bool, drain_status: u16) -> Response {
    let (status, mut body) = match reply {
        Reply::Error(reason) if needs_space || !Unready::of(reason).is_lack_of_space() => {
            let status = if Unready::of(reason) == Unready::Draining { drain_status } else { 503 };
            (status, serde_json::json!({"error": {"code": "unavailable", "message": reason}}))
        }
        _ => (200, serde_json::json!({"status": "ok"})),
    };
    if needs_space {
        body["health"] = (status == 200).to_string().into();
    }
    Response::json(&body).with_status(status)
}
