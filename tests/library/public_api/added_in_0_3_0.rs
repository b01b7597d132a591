//! What release 0.3.0 added to the `client` module. Its additions to the hidden modules are not
//! part of the public API.

const _: () = {
    use raftkv::client::{Client, Connection, ErrorReply};
    members!(Client: state);
    members!(Connection: lineage receive_bytes);
    members!(ErrorReply: is_retryable);
};

// Earlier releases export these types only from `proto`.
const _: () = {
    use raftkv::client::{
        FrameError, FrameKind, HelloError, HelloRefused, Refusal, ReplyError, SessionMark, Value,
    };
    use raftkv::proto::{frame, hello, reply_decoder};
    members!(Refusal: is_non_member);
    // Both paths must name the same type, whose members the list for 0.1.0 covers.
    let _ = |value: FrameError| -> frame::FrameError { value };
    let _ = |value: FrameKind| -> frame::FrameKind { value };
    let _ = |value: SessionMark| -> frame::SessionMark { value };
    let _ = |value: HelloError| -> hello::HelloError { value };
    let _ = |value: HelloRefused| -> hello::HelloRefused { value };
    let _ = |value: Refusal| -> hello::Refusal { value };
    let _ = |value: ReplyError| -> reply_decoder::ReplyError { value };
    let _ = |value: Value| -> reply_decoder::Value { value };
};
