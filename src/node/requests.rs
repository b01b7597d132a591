//! All client commands of one turn, in one buffer.
//!
//! A decoder appends a command's arguments to [`Requests::arena`] and then registers it with
//! [`Requests::push_command`]. No command needs an allocation of its own, but a long one keeps
//! the buffer in which it arrived, so that neither adding nor parking it makes a copy.

use std::ops::Range;

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::types::ClientId;
use raftkv_commands::server::connection::ReadMode;
use raftkv_config::Token;
use raftkv_proto::args::Args;
use raftkv_proto::frame::SessionMark;
use raftkv_proto::otlp::TraceParent;

const FIRST_ARENA_BYTES: usize = 512;

/// The commands of one turn, in arrival order.
#[derive(Default, Debug)]
pub struct Requests {
    arena: Vec<u8>,
    heads: Vec<Head>,
    /// The commands outside the arena, and their total size.
    long: Vec<(Option<SessionMark>, Bytes)>,
    long_bytes: usize,
    /// The total number of arguments.
    args: usize,
    http: Vec<(ClientId, HttpContext)>,
    /// The framed connections from which only a part of a command has arrived.
    incomplete: Vec<ClientId>,
}

/// The settings of an HTTP request that a RESP client would set on its connection.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct HttpContext {
    /// `None` for the node's default.
    pub read_mode: Option<ReadMode>,
    pub database: u8,
    pub credentials: Option<HttpCredentials>,
    pub trace_parent: Option<TraceParent>,
}

/// What an HTTP request logs in with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HttpCredentials {
    /// `user:password`, or the default user's password.
    Password(Vec<u8>),
    /// Only etcd's API accepts it.
    Token(Token),
}

/// One command's place in the arena.
#[derive(Clone, Copy, Debug)]
struct Head {
    client: ClientId,
    kind: Kind,
    start: usize,
    end: usize,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Command { count: u32 },
    InSession { mark: SessionMark, count: u32 },
    Long { index: usize, count: u32 },
    Refused,
    Malformed,
}

impl Kind {
    fn args(self) -> usize {
        match self {
            Kind::Command { count } | Kind::InSession { count, .. } | Kind::Long { count, .. } => {
                count as usize
            }
            Kind::Refused | Kind::Malformed => 0,
        }
    }
}

/// One request from a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Request<'a> {
    /// A command and its arguments.
    Command(Args<'a>),
    /// A command of a client session.
    InSession(SessionMark, Args<'a>),
    /// A skipped request, with its error reply. The connection stays open.
    Refused(&'a str),
    /// A protocol error. The error line is sent unless it is empty, then the connection is closed.
    Malformed(&'a str),
}

impl Requests {
    /// The buffer to which a decoder appends a command's encoded arguments before registering it.
    pub fn arena(&mut self) -> &mut Vec<u8> {
        if self.arena.capacity() == 0 {
            // Growing from nothing would reallocate for each argument of the first command.
            self.arena.reserve(FIRST_ARENA_BYTES);
        }
        &mut self.arena
    }

    /// Registers the bytes appended since the last request as a command of `count` arguments.
    pub fn push_command(&mut self, client: ClientId, count: u32) {
        self.push_kind(client, Kind::Command { count });
    }

    /// Adds a command whose encoded arguments are not in the arena.
    pub fn push_long(
        &mut self,
        client: ClientId,
        mark: Option<SessionMark>,
        count: u32,
        args: Bytes,
    ) {
        self.push_kind(client, Kind::Long { index: self.long.len(), count });
        self.long_bytes += args.len();
        self.long.push((mark, args));
    }

    /// Adds a command from the HTTP port. A context must not differ from that of a command in flight.
    pub fn push_http(
        &mut self,
        client: ClientId,
        count: u32,
        args: Vec<u8>,
        context: impl Into<Option<HttpContext>>,
    ) {
        if args.len() > scaled(limits::COPIED_COMMAND_BYTES) {
            self.push_long(client, None, count, args.into());
        } else {
            self.arena().extend_from_slice(&args);
            self.push_command(client, count);
        }
        self.http.extend(context.into().map(|context| (client, context)));
    }

    pub(crate) fn http_contexts(&self) -> &[(ClientId, HttpContext)] {
        &self.http
    }

    /// Records that a part of a command has arrived. That alone does not make this a batch, so the
    /// node learns of it with the next command of any client.
    pub fn push_incomplete(&mut self, client: ClientId) {
        self.incomplete.retain(|earlier| earlier.slot != client.slot);
        self.incomplete.push(client);
    }

    pub(crate) fn incomplete(&self) -> &[ClientId] {
        &self.incomplete
    }

    /// Like [`push_command`](Requests::push_command), for a command in a client session.
    pub fn push_in_session(&mut self, client: ClientId, mark: SessionMark, count: u32) {
        self.push_kind(client, Kind::InSession { mark, count });
    }

    fn push_kind(&mut self, client: ClientId, kind: Kind) {
        let start = self.end();
        let end = self.arena.len();
        self.args += kind.args();
        self.heads.push(Head { client, kind, start, end });
    }

    /// Adds a skipped request that is answered with `error` (without the leading `-`).
    pub fn push_refused(&mut self, client: ClientId, error: &str) {
        self.push_text(client, Kind::Refused, error);
    }

    /// Adds a protocol error. `error` is sent unless it is empty, then the connection is closed.
    pub fn push_malformed(&mut self, client: ClientId, error: &str) {
        self.push_text(client, Kind::Malformed, error);
    }

    /// Drops the requests from `position` on.
    pub fn truncate(&mut self, position: usize) {
        self.args -= self.heads.drain(position..).map(|head| head.kind.args()).sum::<usize>();
        self.arena.truncate(self.end());
    }

    /// Drops the first `count` requests. Their bytes stay in the arena.
    pub(crate) fn skip(&mut self, count: usize) {
        self.args -= self.heads.drain(..count).map(|head| head.kind.args()).sum::<usize>();
    }

    /// Whether there are no requests.
    pub fn is_empty(&self) -> bool {
        self.heads.is_empty()
    }

    /// How many commands there are.
    pub fn len(&self) -> usize {
        self.heads.len()
    }

    /// Bytes of arguments.
    pub fn bytes(&self) -> usize {
        self.arena.len() + self.long_bytes
    }

    /// The argument bytes plus a fixed cost per argument. This is what bounds a turn.
    pub fn cost(&self) -> usize {
        self.bytes() + self.args * limits::ARG_COST_BYTES
    }

    /// Keeps requests until their [`cost`](Requests::cost) reaches `most`, and returns the rest.
    /// The first request is always kept.
    pub fn split_off_excess(&mut self, most: usize) -> Requests {
        let mut rest = Requests::default();
        if self.cost() <= most {
            return rest;
        }
        let mut first = Requests::default();
        for position in 0..self.len() {
            let is_full = !rest.is_empty() || !first.is_empty() && first.cost() >= most;
            if is_full { &mut rest } else { &mut first }.push_from(self, position);
        }
        *self = first;
        rest
    }

    /// The clients, each with the positions of its consecutive requests.
    pub fn runs(&self) -> impl Iterator<Item = (ClientId, Range<usize>)> {
        self.heads.chunk_by(|one, next| one.client == next.client).scan(0, |end, run| {
            *end += run.len();
            Some((run[0].client, *end - run.len()..*end))
        })
    }

    /// The client and the request at `position`.
    #[inline]
    pub fn get(&self, position: usize) -> Option<(ClientId, Request<'_>)> {
        let head = self.heads.get(position)?;
        let bytes = &self.arena[head.start..head.end];
        let text = || std::str::from_utf8(bytes).expect("push_text was given a str");
        let request = match head.kind {
            Kind::Command { count } => Request::Command(Args::new(count, bytes)),
            Kind::InSession { mark, count } => Request::InSession(mark, Args::new(count, bytes)),
            Kind::Long { index, count } => match &self.long[index] {
                (Some(mark), args) => Request::InSession(*mark, Args::new(count, args)),
                (None, args) => Request::Command(Args::new(count, args)),
            },
            Kind::Refused => Request::Refused(text()),
            Kind::Malformed => Request::Malformed(text()),
        };
        Some((head.client, request))
    }

    /// Appends a copy of the request at `position` of `other`.
    pub(crate) fn push_from(&mut self, other: &Requests, position: usize) {
        let head = other.heads[position];
        if let Kind::Long { index, count } = head.kind {
            let (mark, args) = other.long[index].clone();
            return self.push_long(head.client, mark, count, args);
        }
        let start = self.end();
        self.arena.extend_from_slice(&other.arena[head.start..head.end]);
        self.args += head.kind.args();
        self.heads.push(Head { start, end: self.arena.len(), ..head });
    }

    fn push_text(&mut self, client: ClientId, kind: Kind, text: &str) {
        let start = self.end();
        assert_eq!(start, self.arena.len(), "the arena has an unregistered command");
        self.arena.extend_from_slice(text.as_bytes());
        self.heads.push(Head { client, kind, start, end: self.arena.len() });
    }

    fn end(&self) -> usize {
        self.heads.last().map_or(0, |head| head.end)
    }
}
