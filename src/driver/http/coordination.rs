//! The routes for leases and locks. A lease's ID is a JSON string, because it can exceed 2^53.

use raftkv_proto::http::Request;
use raftkv_proto::reply::Reply;
use serde::Deserialize;

use super::conditions::Check;
use super::json::Json;
use super::render::{Shape, parts};
use super::response::Response;
use super::routes::{HttpCommand, IDS, Query, READ, allow, check_ttl, number, unescape, within};
use super::{json, render, routes};

const MOST_WAIT_MS: u64 = 3_600_000;

/// The response that one of these routes promises.
#[derive(Debug)]
pub(super) enum Answer {
    Granted {
        ttl_ms: u64,
    },
    Lease(u64),
    Revoked(u64),
    Acquired(Vec<u8>),
    Lock,
    Locks,
    /// A refusal to break a key, which depends on whether it has the given token.
    NoLock,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Grant {
    ttl_ms: f64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Acquire {
    owner: String,
    lease: String,
    ttl_ms: Option<f64>,
    #[serde(default)]
    wait_ms: f64,
}

fn command(answer: Answer, args: &[&[u8]]) -> HttpCommand {
    HttpCommand::new(Shape::Coordination(answer), args)
}

/// `rest` is the path after `/leases`.
pub(super) fn leases(request: &Request, rest: &[u8]) -> Result<HttpCommand, Response> {
    let Some(rest) = rest.strip_prefix(b"/") else {
        allow(request, "POST")?;
        let body: Grant = json::parse(&request.body, r#"{"ttl_ms":10000}"#)?;
        let ttl_ms = check_ttl(Some(body.ttl_ms))?.unwrap_or_default();
        let mut grant = command(Answer::Granted { ttl_ms }, &[b"LEASE"]);
        grant.option("GRANT", Some(ttl_ms));
        return Ok(grant);
    };
    let renewed = rest.strip_suffix(b"/keepalive");
    allow(request, if renewed.is_some() { "POST" } else { "GET, HEAD, DELETE" })?;
    let text = renewed.unwrap_or(rest);
    let id = number("the lease's ID", text, IDS)?;
    Ok(match request.method() {
        b"POST" => command(Answer::Lease(id), &[b"LEASE", b"KEEPALIVE", text]),
        b"DELETE" => command(Answer::Revoked(id), &[b"LEASE", b"REVOKE", text]),
        _ => command(Answer::Lease(id), &[b"LEASE", b"TTL", text, b"KEYS"]),
    })
}

/// `rest` is the path after `/locks`.
pub(super) fn locks(
    request: &Request,
    rest: &[u8],
    query: &mut Query<'_>,
    observed: Option<u64>,
) -> Result<HttpCommand, Response> {
    let Some(key) = rest.strip_prefix(b"/") else {
        allow(request, READ)?;
        let mut list = query.page(Shape::Coordination(Answer::Locks), "LOCKLIST")?;
        list.flag("ALL", query.flag("all")?);
        list.flag("CONTENDED", query.flag("contended")?);
        return Ok(list);
    };
    allow(request, "GET, HEAD, POST, DELETE")?;
    let key = unescape(key)?;
    match request.method() {
        _ if key.is_empty() => Err(Response::invalid("the key is missing; expected /locks/{key}")),
        b"POST" => acquire(&key, &request.body),
        b"DELETE" => {
            let token = number("token", &query.require("token")?, IDS)?;
            Ok(match query.flag("all")?.then_some(1).or(observed) {
                None => HttpCommand::new(Shape::IsLock, &[b"LOCKINFO", &key]),
                Some(0) => {
                    let mut compare = command(Answer::NoLock, &[b"TXN", b"IF", b"REV", &key]);
                    compare.push(&[token.to_string().as_bytes()]);
                    compare
                }
                Some(_) => routes::delete(&key, Check::Revision(token)),
            })
        }
        _ => {
            let mut info = command(Answer::Lock, &[b"LOCKINFO", &key]);
            info.flag("ALL", query.flag("all")?);
            Ok(info)
        }
    }
}

/// What the reply to `LOCKINFO` says, unless it is an error for the client. A holder needs no
/// permission for that command to release its lock.
pub(super) fn is_lock(reply: &Reply) -> Option<bool> {
    match reply {
        Reply::Error(error) => error.starts_with("NOPERM").then_some(true),
        _ => Some(!parts(reply).is_empty()),
    }
}

fn acquire(key: &[u8], body: &[u8]) -> Result<HttpCommand, Response> {
    let Acquire { owner, lease, ttl_ms, wait_ms } =
        json::parse(body, r#"{"owner":"worker-1","lease":"17","wait_ms":5000}"#)?;
    let is_whole = wait_ms.fract() == 0.0 && wait_ms >= 0.0;
    let wait_ms = within("wait_ms", is_whole.then_some(wait_ms as u64), 0..=MOST_WAIT_MS)?;
    // For the command, 0 would mean no limit.
    let timeout = format!("{:.3}", wait_ms.max(1) as f64 / 1000.0);
    let args = [b"ACQUIRE", key, owner.as_bytes(), timeout.as_bytes()];
    let mut acquire = command(Answer::Acquired(key.to_vec()), &args);
    acquire.option("LEASE", Some(number("lease", lease.as_bytes(), IDS)?));
    acquire.option("PX", check_ttl(ttl_ms)?);
    Ok(acquire)
}

impl Answer {
    /// `reply` is not an error.
    pub(crate) fn render(&self, reply: &Reply) -> Response {
        let lease = |id: u64, mut fields: Vec<(&'static str, Json<'_>)>| {
            fields.insert(0, ("id", Json::Id(id)));
            Response::json(&Json::Object(fields))
        };
        match (self, reply, parts(reply)) {
            (Answer::Granted { ttl_ms }, Reply::Integer(id), _) => {
                lease(*id as u64, vec![("ttl_ms", Json::Number(*ttl_ms as i64))])
            }
            (Answer::Lease(id), _, [left, granted, keys]) => lease(
                *id,
                vec![
                    ("ttl_ms", left.into()),
                    ("granted_ms", granted.into()),
                    ("keys", keys.into()),
                ],
            ),
            (Answer::Lease(id), left, _) => lease(*id, vec![("ttl_ms", left.into())]),
            (Answer::Revoked(id), count, _) => lease(*id, vec![("deleted_keys", count.into())]),
            (Answer::Acquired(key), Reply::Integer(token), _) => {
                Response::json(&Json::Object(vec![
                    ("key", Json::Bytes(key)),
                    ("token", Json::Number(*token)),
                ]))
            }
            (Answer::Acquired(_), ..) => {
                Response::error(423, "locked", "another owner has the lock")
            }
            (Answer::Locks, _, [locks, next]) => Response::json(&Json::Object(vec![
                ("items", Json::List(parts(locks).iter().map(lock).collect())),
                ("next", next.into()),
            ])),
            (Answer::NoLock, _, [Reply::Integer(1), _]) => Response::error(
                409,
                "not_a_lock",
                "ACQUIRE has not made this key, and it has no lease or waiter; to break another \
                 library's lock, add all=true",
            ),
            (Answer::NoLock, ..) => Response::precondition_failed(),
            (_, _, []) => Response::error(404, "not_found", "the key is missing, or is not a lock"),
            _ => Response::json(&lock(reply)),
        }
    }
}

fn lock(found: &Reply) -> Json<'_> {
    let [key, owner, token, ttl_ms, lease, waiters] = parts(found) else { return Json::Null };
    let waiters = parts(waiters).iter().map(|waiter| {
        let fields = ["owner", "node", "waited_ms"].into_iter();
        Json::Object(fields.zip(parts(waiter).iter().map(Json::from)).collect())
    });
    Json::Object(vec![
        ("key", key.into()),
        ("owner", owner.into()),
        ("token", token.into()),
        render::ttl(ttl_ms),
        ("lease", lease.into()),
        ("waiters", Json::List(waiters.collect())),
    ])
}
