//! Unreplicated, best-effort messages between members.
//!
//! A note travels as an admin request of term 0, which every release ignores if it does not know
//! it.

use super::Backend;
use crate::limits;
use crate::node::effect::Effect;
use crate::node::subscriptions::Announcement;
use crate::proto::admin::{AdminId, decode_args, encode_args};
use crate::proto::args::{Args, push_arg};
use crate::proto::message::Message;
use crate::proto::proxy::LinkName;
use crate::types::{Boot, Instant, LogIndex, ServerId, Term};

pub fn send(backend: &Backend, to: ServerId, parts: &[&[u8]], effects: &mut Vec<Effect>) {
    let mut encoded = Vec::new();
    parts.iter().for_each(|part| push_arg(&mut encoded, part));
    let words = encode_args(Args::new(parts.len() as u32, &encoded));
    let id = AdminId { boot: Boot::ZERO, number: 0 };
    backend.members.send(
        &backend.replica,
        to,
        Message::Admin { id, term: Term::ZERO, words },
        effects,
    );
}

/// Sends every member's lag from the leader to its followers, so that any node can report it.
pub fn share_progress(backend: &Backend, effects: &mut Vec<Effect>) {
    let raft = backend.replica.raft();
    let matches = raft.match_indexes();
    let lags = matches.keys().flat_map(|id| [id.0, raft.lag_of(*id).unwrap_or(0)]);
    let lags: Vec<u8> = lags.flat_map(u64::to_le_bytes).collect();
    for id in matches.keys() {
        send(backend, *id, &[b"lags", &lags], effects);
    }
}

/// Tells followers how far this leader's log is durable, if that lets them commit sooner.
pub fn announce_synced(backend: &mut Backend, now: Instant, effects: &mut Vec<Effect>) {
    let raft = backend.replica.raft_mut();
    let Some((index, followers)) = raft.take_announcement(now) else { return };
    let [term, index] = [raft.current_term().0, index.0].map(u64::to_le_bytes);
    for id in followers {
        send(backend, id, &[b"synced", &term, &index], effects);
    }
}

pub fn receive_synced(backend: &mut Backend, from: ServerId, term: &[u8], index: &[u8]) {
    if let [Ok(term), Ok(index)] = [term, index].map(|it| it.try_into().map(u64::from_le_bytes)) {
        backend.replica.raft_mut().receive_announcement(from, Term(term), LogIndex(index));
    }
}

/// Promises `peer` not to vote within the minimum election timeout of hearing from a leader. A leader
/// bases its lease only on the peers that have promised that since they connected.
pub fn promise_lease(backend: &Backend, peer: ServerId, effects: &mut Vec<Effect>) {
    if backend.config.raft.lease && !backend.replica.raft().is_recovering() {
        let wait_ms = backend.config.raft.election_timeout.0.as_millis() as u64;
        send(backend, peer, &[b"lease", &wait_ms.to_le_bytes()], effects);
    }
}

pub fn repeat_lease_promises(backend: &Backend, effects: &mut Vec<Effect>) {
    let raft = backend.replica.raft();
    for voter in raft.membership().voters().filter(|id| raft.has_link(*id)) {
        promise_lease(backend, voter, effects);
    }
}

pub fn receive_lease_promise(backend: &mut Backend, from: ServerId, wait_ms: &[u8]) {
    let own_ms = backend.config.raft.election_timeout.0.as_millis() as u64;
    let is_enough = wait_ms.try_into().is_ok_and(|bytes| u64::from_le_bytes(bytes) >= own_ms);
    backend.replica.raft_mut().set_respects_lease(from, is_enough);
}

fn send_audience(backend: &Backend, notes: Vec<Announcement>, effects: &mut Vec<Effect>) {
    for (peer, number, counts) in notes {
        send(backend, peer, &[b"audience", &number.to_le_bytes(), &counts], effects);
    }
}

/// Sends the peers this turn's changes of subscriber counts; see `subscriptions/peers.rs`.
#[inline]
pub fn announce_audience(backend: &mut Backend, effects: &mut Vec<Effect>) {
    if !backend.clients.new_links.is_empty() {
        announce_links(backend, effects);
    }
    let notes = backend.subscriptions.announce_changes();
    if !notes.is_empty() {
        send_audience(backend, notes, effects);
    }
}

/// Tells every node which links of proxies replace earlier ones.
fn announce_links(backend: &mut Backend, effects: &mut Vec<Effect>) {
    let (names, raft) = (std::mem::take(&mut backend.clients.new_links), backend.replica.raft());
    for member in raft.membership().members().iter().filter(|it| raft.has_link(it.id)) {
        for chunk in names.chunks(limits::ADMIN_BYTES / 2 / size_of::<LinkName>()) {
            send(backend, member.id, &[b"links", chunk.as_flattened()], effects);
        }
    }
    receive_links(backend, names.as_flattened(), effects);
}

/// Closes the subscribers that have moved to these links. If a proxy's close was lost with its other
/// packets, `PUBLISH` would otherwise count them twice for many minutes.
pub fn receive_links(backend: &mut Backend, names: &[u8], effects: &mut Vec<Effect>) {
    for name in names.as_chunks().0 {
        for id in backend.clients.replaced_by(*name) {
            if backend.subscriptions.has(id) {
                backend.subscriptions.leave(id);
                backend.clients.cut_off(id, effects);
            }
        }
    }
}

pub fn restart_audience(backend: &mut Backend, peer: ServerId, effects: &mut Vec<Effect>) {
    let notes = backend.subscriptions.announce_all(peer, backend.members.identity().boot.0);
    send_audience(backend, notes, effects);
}

pub fn confirm_audience(backend: &mut Backend, effects: &mut Vec<Effect>) {
    let notes = backend.subscriptions.peers.confirm();
    send_audience(backend, notes, effects);
}

pub fn receive_audience(
    backend: &mut Backend,
    from: ServerId,
    number: &[u8],
    counts: &[u8],
    effects: &mut Vec<Effect>,
) {
    if let Ok(number) = number.try_into().map(u64::from_le_bytes)
        && backend.subscriptions.peers.receive(from, number, counts)
    {
        send(backend, from, &[b"audience-lost"], effects);
    }
}

pub fn parse(words: &[u8]) -> Vec<&[u8]> {
    decode_args(words).iter().flat_map(Args::iter).collect()
}

pub fn receive_progress(backend: &mut Backend, from: ServerId, lags: &[u8]) {
    if backend.replica.raft().leader() == Some(from) {
        let lags = lags
            .as_chunks()
            .0
            .as_chunks()
            .0
            .iter()
            .map(|[id, lag]| (ServerId(u64::from_le_bytes(*id)), u64::from_le_bytes(*lag)));
        backend.telemetry.reported_lags = lags.chain([(from, 0)]).collect();
    }
}
