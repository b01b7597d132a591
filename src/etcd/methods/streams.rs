//! The calls in which both sides send many messages.

use prost::Message;

use crate::call::{Command, Input, Io};
use crate::messages::{LeaseRequest, LeaseResponse, WatchResponse};
use crate::{Format, Push, Status};

/// The node keeps the watchers, and sends all responses. The stream outlasts the client's requests.
pub(super) async fn watch(io: &Io) -> Result<(), Status> {
    loop {
        match (io.input().await?, io.format()) {
            (Input::Request(request), _) => io.watch(request).await?,
            (Input::Push(Push::Part, bytes), Format::Protobuf) => io.add_encoded(bytes),
            (Input::Push(_, bytes), Format::Protobuf) => io.send_encoded(bytes),
            (Input::Push(push, bytes), Format::Json) => {
                let mut response = WatchResponse::decode(bytes).expect("the node has encoded it");
                let events = std::mem::take(&mut response.events);
                io.add_items(&WatchResponse { events, ..WatchResponse::default() });
                if push == Push::Response {
                    io.send_rest(&response);
                }
            }
        }
    }
}

pub(super) async fn keep_alive(io: &Io) -> Result<(), Status> {
    io.follow_leader().await?;
    while let Some(request) = io.next::<LeaseRequest>().await? {
        let mut response: LeaseResponse = io.run(Command::new("KEEPALIVE", &request)).await?;
        io.identify(&mut response.header);
        io.send(&response);
    }
    Ok(())
}
