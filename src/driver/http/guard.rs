//! Authentication: credentials, and the checks that keep other web pages from using a browser
//! against this server.

use std::net::IpAddr;

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::response::Response;
use crate::node::{HttpContext, TraceParent};
use crate::proto::http::Request;

#[derive(Debug, Default)]
pub(crate) struct Policy {
    /// Names of this node, besides `localhost` and IP addresses.
    pub hosts: Vec<String>,
    pub requires_auth: bool,
}

pub(super) fn context(request: &Request) -> Result<HttpContext, Response> {
    let invalid =
        || Response::error(401, "unauthorized", "expected Basic credentials or a Bearer token");
    Ok(HttpContext {
        credentials: request
            .header("authorization")
            .map(|header| credentials(header).ok_or_else(invalid))
            .transpose()?,
        trace_parent: request.header("traceparent").and_then(TraceParent::parse),
        ..HttpContext::default()
    })
}

/// `user:password`, or the default user's password alone.
fn credentials(header: &[u8]) -> Option<Vec<u8>> {
    let (scheme, token) = header.split_at(header.iter().position(|byte| *byte == b' ')?);
    match &scheme.to_ascii_lowercase()[..] {
        b"basic" => BASE64_STANDARD.decode(token.trim_ascii()).ok(),
        b"bearer" => Some(token.trim_ascii().to_vec()),
        _ => None,
    }
}

/// Refuses DNS rebinding: a foreign name that resolves to an unprotected loopback listener.
pub(super) fn check_host(request: &Request, policy: &Policy) -> Result<(), Response> {
    let Some(host) = request.header("host").filter(|_| !policy.requires_auth) else {
        return Ok(());
    };
    let host = String::from_utf8_lossy(host);
    let name = host
        .rsplit_once(':')
        .filter(|(_, port)| !port.ends_with(']'))
        .map_or(&*host, |(name, _)| name);
    let mut known = policy.hosts.iter().map(String::as_str).chain(["localhost"]);
    if known.any(|known| known.eq_ignore_ascii_case(name))
        || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
    {
        return Ok(());
    }
    Err(Response::error(
        403,
        "unknown_host",
        &format!("Host {name:?} is not allowed; add it to http.allowed_hosts"),
    ))
}

pub(super) fn check_site(request: &Request, is_get_write: bool) -> Result<(), Response> {
    let is_own = |url: &[u8]| {
        url.split(|byte| *byte == b'/')
            .nth(2)
            .zip(request.header("host"))
            .is_some_and(|(named, host)| named.eq_ignore_ascii_case(host))
    };
    let (site, origin) = (request.header("sec-fetch-site"), request.header("origin"));
    let message = match (site, origin.or_else(|| request.header("referer"))) {
        (Some(b"same-origin"), _) | (Some(b"none"), None) => return Ok(()),
        (None, Some(url)) if is_own(url) => return Ok(()),
        // Over plain HTTP, a page can make a browser send a GET with none of these headers.
        (None, None)
            if is_get_write
                && request
                    .header("user-agent")
                    .is_some_and(|agent| agent.starts_with(b"Mozilla/")) =>
        {
            "a browser's GET cannot be distinguished from a cross-site request; use POST"
        }
        (None, None) => return Ok(()),
        _ => "cross-site requests are not allowed",
    };
    Err(Response::error(403, "cross_site", message))
}
