//! The routes that read a page of a collection. Each returns its command's reply as nested arrays.

use super::render::Shape;
use super::response::Response;
use super::routes::{HttpCommand, Query};

/// Builds a route's command from the key and the other parameters.
type Build = fn(&[u8], &mut Query<'_>) -> Result<HttpCommand, Response>;

pub(super) fn route(path: &[u8]) -> Option<Build> {
    Some(match path {
        b"/list/elements" => |key, query| by_rank(b"LRANGE", key, query),
        b"/zset/members" => |key, query| {
            let mut command = by_rank(b"ZRANGE", key, query)?;
            command.push(&[b"WITHSCORES"]);
            command.flag("REV", query.flag("reverse")?);
            Ok(command)
        },
        b"/hash/fields" => |key, query| by_cursor(b"HSCAN", key, query),
        b"/set/members" => |key, query| by_cursor(b"SSCAN", key, query),
        b"/stream/entries" => |key, query| {
            let end = query.take("before").map_or(b"+".to_vec(), |id| [b"(", &*id].concat());
            let mut command = nested(&[b"XREVRANGE", key, &end, b"-"]);
            command.option("COUNT", Some(limit(query)?));
            Ok(command)
        },
        b"/stream/groups" => |key, _| Ok(nested(&[b"XINFO", b"GROUPS", key])),
        b"/stream/consumers" => {
            |key, query| Ok(nested(&[b"XINFO", b"CONSUMERS", key, &query.require("group")?]))
        }
        _ => return None,
    })
}

fn nested(args: &[&[u8]]) -> HttpCommand {
    HttpCommand::new(Shape::Nested, args)
}

fn limit(query: &mut Query<'_>) -> Result<u64, Response> {
    Ok(query.number("limit", 1..=1000)?.unwrap_or(100))
}

fn by_rank(name: &[u8], key: &[u8], query: &mut Query<'_>) -> Result<HttpCommand, Response> {
    let start = query.number("start", 0..=(1 << 53) - 1)?.unwrap_or(0);
    let [first, last] = [start, start + limit(query)? - 1].map(|rank| rank.to_string());
    Ok(nested(&[name, key, first.as_bytes(), last.as_bytes()]))
}

fn by_cursor(name: &[u8], key: &[u8], query: &mut Query<'_>) -> Result<HttpCommand, Response> {
    let cursor = query.number("cursor", 0..=u64::MAX)?.unwrap_or(0).to_string();
    let mut command = nested(&[name, key, cursor.as_bytes()]);
    command.option("COUNT", Some(limit(query)?));
    Ok(command)
}
