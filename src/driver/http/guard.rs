//! Authentication: credentials, and the checks that keep other web pages from using a browser
//! against this server.

use std::net::IpAddr;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use raftkv_base::types::Term;
use raftkv_node::{HttpContext, HttpCredentials};
use raftkv_proto::http::Request;
use raftkv_proto::otlp::TraceParent;

use super::response::Response;

#[derive(Debug, Default)]
pub struct Policy {
    /// This node's own peer, client and HTTP addresses.
    pub own_addresses: Vec<String>,
    /// `http.allowed_hosts`: names, with or without a port, under which a proxy serves this node.
    pub allowed_hosts: Vec<String>,
    pub requires_auth: bool,
    /// The node is about to stop, so every response closes its connection.
    pub is_closing: bool,
    /// The node's term, for the responses of etcd's API.
    pub term: Term,
}

pub(super) fn context(request: &Request) -> Result<HttpContext, Response> {
    let invalid =
        || Response::error(401, "unauthorized", "expected Basic credentials or a Bearer token");
    Ok(HttpContext {
        credentials: request
            .header("authorization")
            .map(|header| credentials(header).map(HttpCredentials::Password).ok_or_else(invalid))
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

fn split_port(authority: &str) -> (&str, Option<&str>) {
    authority
        .rsplit_once(':')
        .filter(|(_, port)| !port.ends_with(']'))
        .map_or((authority, None), |(name, port)| (name, Some(port)))
}

/// Refuses DNS rebinding: a foreign name that resolves to a listener that needs no login.
pub(super) fn check_host(request: &Request, policy: &Policy) -> Result<(), Response> {
    let Some(host) = request.host().filter(|_| !policy.requires_auth) else {
        return Ok(());
    };
    let host = String::from_utf8_lossy(host);
    let (name, _) = split_port(&host);
    let configured = policy.own_addresses.iter().chain(&policy.allowed_hosts);
    let mut known = configured.map(|known| split_port(known).0).chain(["localhost"]);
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

/// Whether `url`, an `Origin` or `Referer`, is a page of this node or of a configured proxy.
fn is_own_page(url: &[u8], request: &Request, policy: &Policy) -> bool {
    let url = String::from_utf8_lossy(url);
    let Some(authority) = url.split('/').nth(2) else { return false };
    let host = String::from_utf8_lossy(request.host().unwrap_or_default());
    if !host.is_empty() && authority.eq_ignore_ascii_case(&host) {
        return true;
    }
    // A proxy may replace `Host`, or drop its port. If `Host` has the page's name with another
    // port, the page belongs to another server on that machine, unless its port is listed.
    let (name, port) = split_port(authority);
    let port = port.unwrap_or(if url.starts_with("https:") { "443" } else { "80" });
    let (host_name, host_port) = split_port(&host);
    let is_other_port =
        host_name.eq_ignore_ascii_case(name) && host_port.is_some_and(|own| own != port);
    policy.allowed_hosts.iter().map(|allowed| split_port(allowed)).any(|(listed, listed_port)| {
        listed.eq_ignore_ascii_case(name)
            && listed_port.map_or(!is_other_port, |listed| listed == port)
    })
}

pub(super) fn check_site(
    request: &Request,
    policy: &Policy,
    is_get_write: bool,
) -> Result<(), Response> {
    let (site, origin) = (request.header("sec-fetch-site"), request.header("origin"));
    let message = match (site, origin.or_else(|| request.header("referer"))) {
        (Some(b"same-origin"), _) | (Some(b"none"), None) => return Ok(()),
        (None, Some(url)) if is_own_page(url, request, policy) => return Ok(()),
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
        (None, Some(_)) => {
            "cross-site requests are not allowed; if a reverse proxy serves this page, add its \
             name and port to http.allowed_hosts"
        }
        _ => "cross-site requests are not allowed",
    };
    Err(Response::error(403, "cross_site", message))
}
