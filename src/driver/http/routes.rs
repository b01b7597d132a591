//! From a request to a command. `Err` carries any response that needs no command.

use std::borrow::Cow;
use std::ops::RangeInclusive;

use percent_encoding::percent_decode;
use raftkv_base::limits;
use raftkv_base::limits::Sizes;
use raftkv_commands::server::connection::ReadMode;
use raftkv_node::HttpContext;
use raftkv_proto::args::{Args, push_arg};
use raftkv_proto::http::Request;
use raftkv_proto::reply::escape_echo;
use serde::Deserialize;

use super::conditions::{Check, Conditions};
use super::guard::Policy;
use super::render::Shape;
use super::response::{JSON, Response, TEXT};
use super::{batch, collections, coordination, guard, json};
use crate::conversation::Inbox;

const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
const ASSETS: &[(&str, &str, &str)] = &[
    ("/", "text/html; charset=utf-8", include_str!("assets/index.html")),
    ("/ui/style.css", "text/css; charset=utf-8", include_str!("assets/style.css")),
    ("/ui/icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
    ("/ui/app.js", "text/javascript", include_str!("assets/app.js")),
    ("/ui/api.js", "text/javascript", include_str!("assets/api.js")),
    ("/ui/dom.js", "text/javascript", include_str!("assets/dom.js")),
    ("/ui/cluster.js", "text/javascript", include_str!("assets/cluster.js")),
    ("/ui/charts.js", "text/javascript", include_str!("assets/charts.js")),
    ("/ui/keys.js", "text/javascript", include_str!("assets/keys.js")),
    ("/ui/load.js", "text/javascript", include_str!("assets/load.js")),
    ("/ui/locks.js", "text/javascript", include_str!("assets/locks.js")),
    ("/ui/memory.js", "text/javascript", include_str!("assets/memory.js")),
    ("/ui/stream.js", "text/javascript", include_str!("assets/stream.js")),
    ("/ui/collection.js", "text/javascript", include_str!("assets/collection.js")),
    ("/ui/describe.js", "text/javascript", include_str!("assets/describe.js")),
    ("/ui/editor.js", "text/javascript", include_str!("assets/editor.js")),
    ("/ui/search.js", "text/javascript", include_str!("assets/search.js")),
    ("/ui/value.js", "text/javascript", include_str!("assets/value.js")),
    ("/openapi.json", JSON, include_str!("assets/openapi.json")),
    ("/version", JSON, raftkv_etcd::VERSION_JSON),
    ("/livez", JSON, "{\"status\":\"ok\"}\n"),
];
const REVISIONS: RangeInclusive<u64> = 0..=i64::MAX as u64;
const TTLS_MS: RangeInclusive<u64> = 1..=(1 << 53) - 1;
pub(super) const IDS: RangeInclusive<u64> = 1..=i64::MAX as u64;
pub(super) const READ: &str = "GET, HEAD";

/// A command, and how its reply is rendered.
pub(super) struct HttpCommand {
    pub(crate) shape: Shape,
    args: Vec<u8>,
    count: u32,
}

impl HttpCommand {
    pub(crate) fn new(shape: Shape, args: &[&[u8]]) -> HttpCommand {
        let mut command = HttpCommand { shape, args: Vec::with_capacity(256), count: 0 };
        command.push(args);
        command
    }

    pub(crate) fn push(&mut self, args: &[&[u8]]) {
        args.iter().for_each(|arg| push_arg(&mut self.args, arg));
        self.count += args.len() as u32;
    }

    pub(crate) fn option(&mut self, name: &str, value: Option<u64>) {
        if let Some(value) = value {
            self.push(&[name.as_bytes(), value.to_string().as_bytes()]);
        }
    }

    pub(crate) fn flag(&mut self, name: &str, is_given: bool) {
        if is_given {
            self.push(&[name.as_bytes()]);
        }
    }

    pub(crate) fn submit(self, context: HttpContext, inbox: &mut Inbox<'_>) -> Shape {
        inbox.requests.push_http(inbox.client, self.count, self.args, context);
        self.shape
    }

    pub(crate) fn args(&self) -> Args<'_> {
        Args::new(self.count, &self.args)
    }

    fn check_size(&self, sizes: Sizes) -> Result<(), Response> {
        if matches!(self.shape, Shape::Ok) {
            check_size("the key", self.args().get(1).map_or(0, <[u8]>::len), limits::KEY_BYTES)?;
        }
        if self.args().iter().any(|arg| arg.len() > sizes.value_bytes) {
            return Err(Response::from_error(&sizes.value_error()));
        }
        if self.args.len() > sizes.command_bytes {
            return Err(Response::from_error(&sizes.command_error()));
        }
        Ok(())
    }
}

pub(super) fn check_size(what: &str, bytes: usize, limit: usize) -> Result<(), Response> {
    match bytes <= limit {
        true => Ok(()),
        false => Err(Response::error(
            413,
            "too_large",
            &format!("{what} has {bytes} bytes; the limit is {limit}"),
        )),
    }
}

pub(super) fn within(
    name: &str,
    value: Option<u64>,
    range: RangeInclusive<u64>,
) -> Result<u64, Response> {
    let invalid = || {
        Response::invalid(format!(
            "{name} must be an integer from {} to {}",
            range.start(),
            range.end()
        ))
    };
    value.filter(|value| range.contains(value)).ok_or_else(invalid)
}

pub(super) fn number(name: &str, text: &[u8], range: RangeInclusive<u64>) -> Result<u64, Response> {
    within(name, String::from_utf8_lossy(text).parse().ok(), range)
}

pub(super) fn check_ttl(ttl_ms: Option<f64>) -> Result<Option<u64>, Response> {
    ttl_ms
        .map(|ttl_ms| within("ttl_ms", (ttl_ms.fract() == 0.0).then_some(ttl_ms as u64), TTLS_MS))
        .transpose()
}

pub(super) fn unescape(text: &[u8]) -> Result<Cow<'_, [u8]>, Response> {
    let mut escapes = text.split(|byte| *byte == b'%').skip(1);
    match escapes
        .all(|rest| rest.get(..2).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit)))
    {
        true => Ok(percent_decode(text).into()),
        false => Err(Response::invalid("invalid percent-encoding; write a literal % as %25")),
    }
}

fn split(text: &[u8], separator: u8) -> (&[u8], &[u8]) {
    text.iter()
        .position(|byte| *byte == separator)
        .map_or((text, b""), |at| (&text[..at], &text[at + 1..]))
}

/// The parameters that no handler has taken yet.
#[derive(Default)]
pub(super) struct Query<'a>(Vec<(&'a [u8], Vec<u8>)>);

impl<'a> Query<'a> {
    fn add(&mut self, encoded: &'a [u8]) -> Result<(), Response> {
        // No route takes this many, so a longer list fails in `finish`.
        for pair in encoded.split(|byte| *byte == b'&').filter(|pair| !pair.is_empty()).take(32) {
            let (name, value) = split(pair, b'=');
            let value: Vec<u8> =
                value.iter().map(|&byte| if byte == b'+' { b' ' } else { byte }).collect();
            self.0.push((name, unescape(&value)?.into_owned()));
        }
        Ok(())
    }

    pub(crate) fn take(&mut self, name: &str) -> Option<Vec<u8>> {
        let at = self.0.iter().position(|(given, _)| *given == name.as_bytes())?;
        Some(self.0.remove(at).1)
    }

    pub(crate) fn require(&mut self, name: &str) -> Result<Vec<u8>, Response> {
        self.take(name).ok_or_else(|| Response::invalid(format!("missing parameter: {name}")))
    }

    pub(crate) fn number(
        &mut self,
        name: &str,
        range: RangeInclusive<u64>,
    ) -> Result<Option<u64>, Response> {
        self.take(name)
            .filter(|text| !text.is_empty())
            .map(|text| number(name, &text, range))
            .transpose()
    }

    pub(crate) fn flag(&mut self, name: &str) -> Result<bool, Response> {
        match self.take(name).as_deref() {
            None | Some(b"false" | b"False" | b"0") => Ok(false),
            Some(b"" | b"true" | b"True" | b"1") => Ok(true),
            Some(_) => Err(Response::invalid(format!("{name} must be empty, true or false"))),
        }
    }

    /// The command that lists one page of a prefix.
    pub(crate) fn page(&mut self, shape: Shape, name: &str) -> Result<HttpCommand, Response> {
        let limit = self.number("limit", 1..=i64::MAX as u64)?.unwrap_or(1000).to_string();
        let prefix = self.take("prefix").unwrap_or_default();
        let mut command = HttpCommand::new(shape, &[name.as_bytes(), &prefix, limit.as_bytes()]);
        if let Some(after) = self.take("after") {
            command.push(&[b"AFTER", &after]);
        }
        Ok(command)
    }

    /// A misspelled condition or TTL must not be ignored.
    fn finish(self) -> Result<(), Response> {
        let unknown = |name| {
            Response::invalid(format!(
                "unknown or repeated parameter: {}",
                escape_echo(name, limits::ECHO_BYTES)
            ))
        };
        self.0.first().map_or(Ok(()), |(name, _)| Err(unknown(name)))
    }
}

pub(super) fn allow(request: &Request, methods: &'static str) -> Result<(), Response> {
    match methods.split(',').any(|method| method.as_bytes().trim_ascii() == request.method()) {
        true => Ok(()),
        false => {
            Err(Response::error(405, "method_not_allowed", &format!("this route allows {methods}"))
                .with("Allow", methods))
        }
    }
}

/// `observed` is what the first step of a two-step write has read: the key's revision, or for a lock
/// whether it is one.
pub(super) fn route(
    request: &Request,
    conditions: &Conditions,
    observed: Option<u64>,
    policy: &Policy,
    sizes: Sizes,
) -> Result<(HttpCommand, HttpContext), Response> {
    let (path, encoded_query) = split(request.path_and_query(), b'?');
    let path = if path.is_empty() { b"/" } else { path };
    if let Some((_, content_type, body)) = ASSETS.iter().find(|(name, ..)| name.as_bytes() == path)
    {
        allow(request, READ)?;
        return Err(
            Response::ok(content_type, *body).with("Content-Security-Policy", CONTENT_POLICY)
        );
    }
    if matches!(path, b"/health" | b"/readyz") {
        allow(request, READ)?;
        // HAProxy takes 404 to mean "no new connections", and any other failure to mean "down".
        let drain_status = match request.header("raftkv-drain-status") {
            None | Some(b"503") => 503,
            Some(b"404") => 404,
            Some(_) => return Err(Response::invalid("Raftkv-Drain-Status must be 404 or 503")),
        };
        let shape = Shape::Health { needs_space: path == b"/health", drain_status };
        return Ok((HttpCommand::new(shape, &[b"RAFT", b"HEALTH"]), HttpContext::default()));
    }
    guard::check_host(request, policy)?;
    guard::check_site(
        request,
        policy,
        matches!(path, b"/set" | b"/cas") && request.method() == b"GET",
    )?;
    let mut context = guard::context(request)?;
    let report: Option<(&[u8], _)> = match path {
        b"/metrics" => Some((b"METRICS", "text/plain; version=0.0.4; charset=utf-8")),
        b"/stats" => Some((b"STATS", JSON)),
        b"/history" => Some((b"HISTORY", JSON)),
        b"/status" => Some((b"STATUS", JSON)),
        b"/cluster/info" => Some((b"CLUSTER", JSON)),
        _ => None,
    };
    if let Some((name, content_type)) = report {
        allow(request, READ)?;
        return Ok((
            HttpCommand::new(Shape::Document(content_type), &[b"RAFT", b"REPORT", name]),
            context,
        ));
    }
    let listing = match path {
        b"/slowlog" => Some(HttpCommand::new(Shape::Nested, &[b"SLOWLOG", b"GET", b"128"])),
        b"/clients" => {
            Some(HttpCommand::new(Shape::Document(TEXT), &[b"CLIENT", b"LIST", b"NODE", b"SELF"]))
        }
        b"/scripts" => Some(HttpCommand::new(Shape::Document(TEXT), &[b"INFO", b"scriptstats"])),
        _ => None,
    };
    if let Some(command) = listing {
        allow(request, READ)?;
        return Ok((command, context));
    }
    let mut query = Query::default();
    query.add(encoded_query)?;
    let command = data_route(request, conditions, observed, sizes, path, &mut query)?;
    context.database = query.number("db", 0..=u64::from(limits::DATABASES) - 1)?.unwrap_or(0) as u8;
    context.read_mode = match query.take("consistency").as_deref() {
        None => None,
        Some(b"linearizable") => Some(ReadMode::Linearizable),
        Some(b"stale") => (!command.shape.is_first_step()).then_some(ReadMode::Stale),
        Some(_) => return Err(Response::invalid("consistency must be linearizable or stale")),
    };
    query.finish()?;
    command.check_size(sizes)?;
    Ok((command, context))
}

fn data_route<'a>(
    request: &'a Request,
    conditions: &Conditions,
    observed: Option<u64>,
    sizes: Sizes,
    path: &[u8],
    query: &mut Query<'a>,
) -> Result<HttpCommand, Response> {
    if request.headers("content-encoding").any(|coding| !coding.eq_ignore_ascii_case(b"identity")) {
        return Err(Response::invalid("Content-Encoding is not supported"));
    }
    if let Some(key) = path.strip_prefix(b"/kv/") {
        allow(request, "GET, HEAD, PUT, DELETE")?;
        let key = unescape(key)?;
        return match request.method() {
            _ if key.is_empty() => Err(Response::invalid("the key is missing; expected /kv/{key}")),
            b"PUT" | b"DELETE" => {
                let check = conditions.check_for_write(observed)?;
                let needs_revision = check.is_none();
                // Building the write validates the request before the first step, too.
                let check = check.unwrap_or(Check::None);
                let write = match request.method() {
                    b"PUT" => put(request, &key, query, check)?,
                    _ => delete(&key, check),
                };
                if needs_revision {
                    return write
                        .check_size(sizes)
                        .map(|()| HttpCommand::new(Shape::Revision, &[b"KINFO", &key]));
                }
                Ok(write)
            }
            _ if query.flag("raw")? => {
                Ok(HttpCommand::new(Shape::Bare("application/octet-stream"), &[b"KINFO", &key]))
            }
            _ => Ok(HttpCommand::new(Shape::Get, &[b"KINFO", &key])),
        };
    }
    let unconditional = || match conditions.is_empty() {
        true => Ok(()),
        false => {
            Err(Response::invalid("only /kv/{key} accepts If-Match or If-None-Match on a write"))
        }
    };
    let under =
        |root: &[u8]| path.strip_prefix(root).filter(|rest| matches!(rest, [] | [b'/', ..]));
    let (leases, locks) = (under(b"/leases"), under(b"/locks"));
    if let Some(rest) = leases.or(locks) {
        if !matches!(request.method(), b"GET" | b"HEAD") {
            unconditional()?;
        }
        return match leases {
            Some(_) => coordination::leases(request, rest),
            None => coordination::locks(request, rest, query, observed),
        };
    }
    if let Some(build) = collections::route(path) {
        allow(request, READ)?;
        return build(&query.require("key")?, query);
    }
    match path {
        b"/kv" => allow(request, READ).and_then(|()| list(query)),
        b"/batch" => allow(request, "POST")
            .and_then(|()| unconditional())
            .and_then(|()| batch::command(&request.body)),
        b"/get" => {
            allow(request, READ)?;
            Ok(HttpCommand::new(Shape::Bare(TEXT), &[b"KINFO", &query.require("key")?]))
        }
        b"/set" | b"/cas" => {
            allow(request, "GET, POST")?;
            unconditional()?;
            query.add(&request.body)?;
            let (key, value) = (query.require("key")?, query.require("value")?);
            let mut command = match path {
                b"/set" => HttpCommand::new(Shape::Ok, &[b"SET", &key, &value]),
                _ => HttpCommand::new(Shape::Ok, &[b"CAS", &key, &query.require("old")?, &value]),
            };
            command.option("PX", query.number("ttl_ms", TTLS_MS)?);
            Ok(command)
        }
        b"/watch" => {
            allow(request, READ)?;
            let mut command = HttpCommand::new(
                Shape::Watch,
                &[b"KWATCH", &query.take("prefix").unwrap_or_default()],
            );
            let resumed = request
                .header("last-event-id")
                .map(|id| number("Last-Event-ID", id, REVISIONS))
                .transpose()?;
            command.option("FROM", resumed.or(query.number("from", REVISIONS)?));
            command.flag("COMMITS", query.flag("commits")?);
            Ok(command)
        }
        _ if path.starts_with(b"/v2/") => Err(Response::error(
            404,
            "no_route",
            "only version 3 of etcd's API is served; set the client to it",
        )),
        _ => Err(Response::error(404, "no_route", "no such route; see /openapi.json")),
    }
}

fn list(query: &mut Query<'_>) -> Result<HttpCommand, Response> {
    let mut command = query.page(Shape::List, "KLIST")?;
    command.flag("NOVALUES", query.flag("keys_only")?);
    command.flag("DETAILS", query.flag("details")?);
    Ok(command)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Put {
    value: Option<String>,
    value_base64: Option<String>,
    ttl_ms: Option<f64>,
    lease: Option<String>,
}

fn put(
    request: &Request,
    key: &[u8],
    query: &mut Query<'_>,
    check: Check,
) -> Result<HttpCommand, Response> {
    const EXPECTED: &str = r#"{"value":"..."}, or ?raw to store the body as it is"#;
    if request.header("content-range").is_some() {
        return Err(Response::invalid("Content-Range is not supported; send the whole value"));
    }
    let mut command = HttpCommand::new(Shape::Put(key.to_vec()), &[b"SET", key]);
    let mut ttl_ms = query.number("ttl_ms", TTLS_MS)?;
    let mut lease = query.take("lease");
    let kind = request.header("content-type").and_then(|it| it.split(|byte| *byte == b';').next());
    if query.flag("raw")?
        || kind.is_some_and(|it| it.trim_ascii().eq_ignore_ascii_case(b"application/octet-stream"))
    {
        command.push(&[&request.body]);
    } else {
        let body: Put = json::parse(&request.body, EXPECTED)?;
        if body.value.is_none() && body.value_base64.is_none() {
            return Err(Response::invalid(format!("the value is missing; expected {EXPECTED}")));
        }
        command.push(&[&json::bytes("value", body.value, body.value_base64)?]);
        ttl_ms = check_ttl(body.ttl_ms)?.or(ttl_ms);
        lease = body.lease.map(String::into_bytes).or(lease);
    }
    command.push(&[b"REV"]);
    command.option("PX", ttl_ms);
    command.option("LEASE", lease.map(|id| number("lease", &id, IDS)).transpose()?);
    if query.flag("keep_ttl")? && ttl_ms.is_none() {
        command.push(&[b"KEEPTTL"]);
    }
    match check {
        Check::None => {}
        Check::Exists => command.push(&[b"XX"]),
        Check::Missing => command.push(&[b"NX"]),
        Check::Revision(revision) => command.option("IFREV", Some(revision)),
    }
    Ok(command)
}

pub(super) fn delete(key: &[u8], check: Check) -> HttpCommand {
    let mut command = HttpCommand::new(Shape::Delete(key.to_vec()), &[b"TXN"]);
    match check {
        Check::None => return HttpCommand::new(command.shape, &[b"DEL", key]),
        Check::Exists => command.push(&[b"IF", b"EXISTS", key]),
        Check::Missing => command.push(&[b"IF", b"MISSING", key]),
        Check::Revision(revision) => {
            command.push(&[b"IF", b"REV", key, revision.to_string().as_bytes()])
        }
    }
    command.push(&[b"THEN", b"2", b"DEL", key]);
    command
}
