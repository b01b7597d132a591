//! One call of etcd's JSON gateway. Its request is a whole body, and a stream's responses are chunks.

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_etcd::messages::ResponseHeader;
use raftkv_etcd::{Call, Code, Command, Format, Method, Status, token_of};
use raftkv_node::{HttpContext, HttpCredentials};
use raftkv_proto::http::Request;
use raftkv_proto::reply::Reply;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::super::response::{Body, Framing, JSON, Response, status_line, write_common_head};
use super::super::{guard, routes};
use super::{context_of, decode_pushes, identity, outcome_of, submit};
use crate::conversation::Inbox;

/// A message of the largest size fits, also in base64.
const BODY_BYTES: usize = limits::ETCD_MESSAGE_BYTES / 2 * 3;

#[derive(Debug)]
pub(in crate::http) struct Gateway {
    call: Call,
    is_streaming: bool,
    has_sent_head: bool,
    credentials: Option<HttpCredentials>,
    pub(in crate::http) identity: ResponseHeader,
    /// The command that waits to be passed to the node.
    command: Option<Command>,
}

/// How a call has ended.
pub(in crate::http) enum Ending {
    Response(Response),
    /// Its stream has been written to the end.
    Streamed,
}

fn error_body(code: Code, message: &str) -> Value {
    json!({"error": message, "code": code as u8, "message": message})
}

fn failure(Status { code, message }: &Status) -> Response {
    Response::json(&error_body(*code, message)).with_status(code.http_status())
}

/// Gives the refusal of a check that all routes share the form that etcd's clients can read.
fn as_failure(code: Code, refusal: Response) -> Response {
    refusal.reshaped(|message| error_body(code, &format!("raftkv: {message}")))
}

fn method_of(request: &Request) -> Option<Result<&'static Method, Status>> {
    Method::of_json_path(request.path_and_query().split(|byte| *byte == b'?').next()?)
}

/// Besides a token from `Authenticate`, it accepts the Basic credentials of the other routes.
fn credentials(request: &Request) -> Result<Option<HttpCredentials>, Response> {
    match request.header("authorization").filter(|header| !header.is_empty()) {
        Some(header) if header.starts_with(b"Basic ") => Ok(guard::context(request)
            .map_err(|it| as_failure(Code::Unauthenticated, it))?
            .credentials),
        token => Ok(token.map(token_of).map(HttpCredentials::Token)),
    }
}

impl Gateway {
    /// The credentials to check before the body of a request is read, if it is one of the gateway's.
    pub(in crate::http) fn admission(request: &Request) -> Option<Result<HttpContext, Response>> {
        method_of(request)?.ok()?;
        Some(
            credentials(request)
                .map(|credentials| HttpContext { credentials, ..HttpContext::default() }),
        )
    }

    /// The response if that check has failed.
    pub(in crate::http) fn refusal(request: &Request, error: &str) -> Option<Response> {
        method_of(request).map(|_| failure(&Status::of_reply(error)))
    }

    /// `None` if the request is for another route. `number` counts the connection's requests.
    pub(in crate::http) fn start(
        request: &Request,
        number: u64,
        inbox: &Inbox<'_>,
    ) -> Option<Result<Box<Gateway>, Response>> {
        method_of(request).map(|method| {
            guard::check_host(request, inbox.policy)
                .and_then(|()| guard::check_site(request, inbox.policy, false))
                .map_err(|it| as_failure(Code::PermissionDenied, it))?;
            let method = method.map_err(|status| failure(&status))?;
            routes::allow(request, "POST").map_err(|it| as_failure(Code::Unimplemented, it))?;
            if request.body.len() > BODY_BYTES {
                return Err(failure(&Status::TOO_LARGE));
            }
            let requires_leader = request.header("grpc-metadata-hasleader") == Some(b"true");
            let mut call = Call::new(method, Format::Json, number, requires_leader);
            let body = request.body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&request.body);
            let body =
                Bytes::copy_from_slice(if body.trim_ascii().is_empty() { b"{}" } else { body });
            // A stream's requests follow each other in the body.
            let (mut values, mut start) =
                (serde_json::Deserializer::from_slice(&body).into_iter::<IgnoredAny>(), 0);
            for count in 1.. {
                let Some(value) = values.next() else { break };
                if count > limits::ETCD_BODY_REQUESTS {
                    return Err(failure(&Status::TOO_LARGE));
                }
                value.map_err(|error| {
                    failure(&Status::new(Code::InvalidArgument, error.to_string()))
                })?;
                call.receive(body.slice(
                    std::mem::replace(&mut start, values.byte_offset())..values.byte_offset(),
                ));
            }
            call.end_input();
            let (is_streaming, identity) = (method.is_streaming, identity(inbox));
            let credentials = credentials(request)?;
            Ok(Box::new(Gateway {
                call,
                is_streaming,
                has_sent_head: false,
                credentials,
                identity,
                command: None,
            }))
        })
    }

    pub(in crate::http) fn held_bytes(&self) -> usize {
        self.call.held_bytes()
    }

    pub(in crate::http) fn has_command(&self) -> bool {
        self.command.is_some()
    }

    /// Passes its next command to the node. Returns whether it had one.
    pub(in crate::http) fn submit(&mut self, inbox: &mut Inbox<'_>) -> bool {
        self.identity = identity(inbox);
        let Some(command) = self.command.take() else { return false };
        submit(&command, Some(context_of(&command, self.credentials.as_ref())), inbox);
        true
    }

    pub(in crate::http) fn answer(&mut self, reply: &Reply) {
        self.call.answer(outcome_of(reply));
    }

    pub(in crate::http) fn push(&mut self, messages: &[u8]) {
        decode_pushes(messages).for_each(|(_, push, message)| self.call.push(push, message));
    }

    pub(in crate::http) fn cancel(&mut self) {
        self.call.cancel();
    }

    /// Continues the call, and adds the output of a stream to `out`.
    pub(in crate::http) fn advance(&mut self, framing: Framing, out: &mut Body) -> Option<Ending> {
        self.command = self.call.advance(&self.identity).or(self.command.take());
        while self.is_streaming
            && let Some(mut chunks) = self.call.take_response()
        {
            chunks.insert(0, Bytes::from_static(b"{\"result\":"));
            chunks.push(Bytes::from_static(b"}\n"));
            self.write(framing, chunks, out);
        }
        Some(match self.call.outcome()?.clone() {
            Err(status) if !self.has_sent_head => Ending::Response(failure(&status)),
            Ok(()) if !self.is_streaming => Ending::Response(Response::in_chunks(
                JSON,
                self.call.take_response().unwrap_or_default(),
            )),
            outcome => {
                if let Err(Status { code, message }) = outcome {
                    let (number, http_code) = (code as u8, code.http_status());
                    let (_, reason) = status_line(http_code).split_once(' ').unwrap_or_default();
                    let error = json!({
                        "grpc_code": number, "code": number, "message": message,
                        "http_code": http_code, "http_status": reason,
                    });
                    self.write(framing, vec![format!("{}\n", json!({"error": error})).into()], out);
                }
                self.write(framing, Vec::new(), out);
                Ending::Streamed
            }
        })
    }

    fn write(&mut self, framing: Framing, message: Body, out: &mut Body) {
        let mut head = Vec::new();
        if !std::mem::replace(&mut self.has_sent_head, true) {
            write_common_head(200, &mut head);
            let coding = if framing.is_http_10 { "" } else { "Transfer-Encoding: chunked\r\n" };
            let connection = if framing.keeps_alive && !framing.is_http_10 {
                ""
            } else {
                "Connection: close\r\n"
            };
            head.extend_from_slice(
                format!("Content-Type: {JSON}\r\n{coding}{connection}\r\n").as_bytes(),
            );
        }
        let (start, end) = framing.around_chunk(message.iter().map(Bytes::len).sum());
        head.extend_from_slice(start.as_bytes());
        out.push(head.into());
        out.extend(message);
        out.push(Bytes::from_static(end.as_bytes()));
    }
}
