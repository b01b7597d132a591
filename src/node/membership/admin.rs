//! RAFT ADD, REMOVE, PROMOTE, REPLACE, MOVE and TRANSFER, and the cluster's CLIENT PAUSE and UNPAUSE.
//!
//! Any node accepts them, the leader executes them, and the reply follows the commit of the
//! concluding entry. Each requests a target state, so resending one is harmless.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::types::{Boot, Instant, Lineage, LogIndex, ServerId, Term};
use raftkv_commands::error::CommandError;
use raftkv_commands::server::{clients, membership};
use raftkv_config::{Readmit, Settings};
use raftkv_kv::commands::server::fence;
use raftkv_proto::admin::{Admin, AdminId, AdminRequest, Answer, decode_args, encode_args};
use raftkv_proto::args::{Args, push_arg};
use raftkv_proto::hello::Refusal;
use raftkv_proto::message::Message;
use raftkv_proto::reply::Reply;
use raftkv_raft::change::{Change, ChangeRefused, addresses_of};
use raftkv_replica::Replica;

use super::Members;
use crate::clients::{Clients, Origin};
use crate::diagnosis::missing_join;
use crate::effect::Effect;
use crate::replies::{not_done, within};

/// A request of this node's own clients.
#[derive(Debug)]
struct OwnRequest {
    id: AdminId,
    origin: Origin,
    words: Bytes,
    /// For a leadership transfer, its optional target. Completion shows as a leader change.
    transfer: Option<Option<ServerId>>,
    since: Instant,
    /// The leader that it was last sent to. Once set, the request may take effect.
    asked: Option<ServerId>,
    /// The copy that is in flight to a reachable leader.
    sent: Option<Sent>,
}

/// Where a request was sent last.
#[derive(Clone, Copy, Debug)]
struct Sent {
    at: Instant,
    term: Term,
    leader: ServerId,
}

/// A request that this leader is executing.
#[derive(Debug)]
struct Held {
    from: ServerId,
    id: AdminId,
    admin: Admin,
    since: Instant,
    stage: Stage,
}

/// The progress of a request.
#[derive(Debug)]
enum Stage {
    /// It has not started, possibly because another change is in progress.
    Waiting,
    /// Its first entry is at this index.
    Started(LogIndex),
    /// Its pause is at this index.
    Pausing(LogIndex),
    /// A leadership transfer is in progress.
    HandingOver,
    /// It has finished.
    Finished(Answer),
}

/// All membership requests in progress.
#[derive(Debug)]
pub(crate) struct Requested {
    boot: Boot,
    next_number: u64,
    own: Vec<OwnRequest>,
    held: Vec<Held>,
    answered: VecDeque<(ServerId, AdminId, Answer)>,
    /// Members seen on a data directory other than the admitted one, and when each was last seen.
    strays: BTreeMap<ServerId, (Refusal, Instant)>,
    /// Whether a `RAFT TRANSFER` has started, or has named this leader, in this turn.
    has_chosen_leader: bool,
}

impl Requested {
    pub(crate) fn new(boot: Boot) -> Requested {
        Requested {
            boot,
            next_number: 1,
            own: Vec::new(),
            held: Vec::new(),
            answered: VecDeque::new(),
            strays: BTreeMap::new(),
            has_chosen_leader: false,
        }
    }

    /// The numbers of own requests, of requests being executed as leader, and of cached answers.
    pub(crate) fn held(&self) -> (usize, usize, usize) {
        (self.own.len(), self.held.len(), self.answered.len())
    }

    /// Whether no client awaits an answer.
    pub(crate) fn is_idle(&self) -> bool {
        self.own.is_empty()
    }

    /// Records that a member runs on a data directory other than the admitted one.
    pub(crate) fn note_stray(&mut self, now: Instant, peer: ServerId, why: Refusal) {
        self.strays.insert(peer, (why, now));
    }

    /// Why a member was refused, if that was recent. A node on the wrong directory keeps
    /// reconnecting, whereas one that has been down since may have its own disk back.
    fn stray(&self, now: Instant, peer: ServerId) -> Option<Refusal> {
        let (why, seen) = self.strays.get(&peer)?;
        (now < seen.after(limits::STRAY_LAPSE)).then_some(*why)
    }

    /// Whether a member is seen on another data directory.
    pub(crate) fn is_stray(&self, now: Instant, peer: ServerId) -> bool {
        self.stray(now, peer).is_some()
    }

    /// Records that a member is back on its admitted data directory.
    pub(crate) fn forget_stray(&mut self, peer: ServerId) {
        self.strays.remove(&peer);
    }

    /// The next timeout or resend.
    pub(crate) fn deadline(&self, timeout: Duration, resend_after: Duration) -> Instant {
        let times_out = self.own.iter().map(|own| own.since.after(timeout));
        let resends = self.own.iter().filter_map(|own| own.sent);
        let resends = resends.map(|sent| sent.at.after(resend_after));
        times_out.chain(resends).min().unwrap_or(Instant::NEVER)
    }

    /// Fails the requests that did not finish within `timeout`.
    pub(crate) fn time_out(
        &mut self,
        now: Instant,
        timeout: Duration,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        let is_over = |own: &mut OwnRequest| now >= own.since.after(timeout);
        for own in self.own.extract_if(.., is_over) {
            let reply = match own.asked {
                None => not_done(timeout),
                Some(_) => in_doubt(timeout),
            };
            clients.answer(own.origin, reply, effects);
        }
    }

    fn next_id(&mut self) -> AdminId {
        self.next_number += 1;
        AdminId { boot: self.boot, number: self.next_number - 1 }
    }

    fn answer_own(
        &mut self,
        id: AdminId,
        answer: &Answer,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        let place = self.own.iter().position(|own| own.id == id);
        let Some(place) = place else { return };
        let own = self.own.remove(place);
        let reply = match answer {
            Answer::Done => Reply::OK,
            Answer::Text(text) => Reply::Text(Bytes::from(text.clone())),
            Answer::Refused(text) => Reply::Error(text.clone().into()),
        };
        clients.answer(own.origin, reply, effects);
    }
}

impl Members {
    /// See [`Node::has_admin_requests`](crate::Node::has_admin_requests).
    pub(crate) fn has_admin_requests(&self) -> bool {
        !(self.requested.own.is_empty() && self.requested.held.is_empty())
    }

    /// Accepts a client's request, whose arguments are already validated.
    pub(crate) fn submit_admin(
        &mut self,
        clients: &mut Clients,
        now: Instant,
        origin: Origin,
        args: Args<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let requested = &mut self.requested;
        let Ok(admin) = parse(args) else { unreachable!("the arguments were validated") };
        if requested.own.len() >= limits::ADMIN_REQUESTS {
            let text = format!(
                "ERR too many membership change requests are pending (at most {})",
                limits::ADMIN_REQUESTS
            );
            return clients.answer(origin, Reply::Error(text.into()), effects);
        }
        let id = requested.next_id();
        let transfer = match admin.request {
            AdminRequest::Transfer { to } if !admin.dry_run => Some(to),
            _ => None,
        };
        let words = encode_args(args);
        let own = OwnRequest { id, origin, words, transfer, since: now, asked: None, sent: None };
        requested.own.push(own);
    }

    /// Handles the leader's response to one of this node's requests.
    pub(crate) fn receive_admin_response(
        &mut self,
        clients: &mut Clients,
        id: AdminId,
        answer: &Answer,
        effects: &mut Vec<Effect>,
    ) {
        self.requested.answer_own(id, answer, clients, effects);
    }

    /// Sends requests to the leader and, on the leader, advances them.
    #[inline]
    pub(crate) fn progress_admin(
        &mut self,
        config: &Settings,
        replica: &mut Replica,
        clients: &mut Clients,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        let Requested { own, held, answered, strays, .. } = &self.requested;
        if !(own.is_empty() && held.is_empty() && answered.is_empty() && strays.is_empty()) {
            self.progress_requests(config, replica, clients, now, effects);
        }
    }

    #[inline(never)]
    fn progress_requests(
        &mut self,
        config: &Settings,
        replica: &mut Replica,
        clients: &mut Clients,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        if !replica.raft().is_leader() {
            // The requesting nodes resend to the next leader.
            self.requested.held.clear();
            self.requested.answered.clear();
        }
        if self.requested.own.is_empty() && self.requested.held.is_empty() {
            return self.readmit_strays(config, replica, now);
        }
        self.note_transfers(replica, clients, effects);
        self.send_requests(config, replica, clients, now, effects);
        let mut held = std::mem::take(&mut self.requested.held);
        for request in &mut held {
            self.advance_request(config, replica, now, request);
        }
        for request in held.extract_if(.., |request| matches!(request.stage, Stage::Finished(_))) {
            if let Stage::Finished(answer) = request.stage {
                self.respond(replica, clients, request.from, request.id, answer, effects);
            }
        }
        self.requested.held = held;
        self.readmit_strays(config, replica, now);
    }

    /// Whether an operator has chosen the leader since the last call.
    #[inline]
    pub(crate) fn take_leader_choice(&mut self) -> bool {
        std::mem::take(&mut self.requested.has_chosen_leader)
    }

    /// Completes the transfers that a new leader proves done, which the old leader cannot report.
    fn note_transfers(
        &mut self,
        replica: &Replica,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        let Some(leader) = replica.raft().leader() else {
            return;
        };
        let mut done = Vec::new();
        for own in &mut self.requested.own {
            let (Some(wanted), Some(asked)) = (own.transfer, own.asked) else {
                continue;
            };
            if asked != leader {
                done.extend(wanted.is_none_or(|wanted| wanted == leader).then_some(own.id));
            }
        }
        for id in done {
            self.requested.answer_own(id, &Answer::Done, clients, effects);
        }
    }

    /// Sends the requests that this term's leader has not received, or has not answered in time.
    fn send_requests(
        &mut self,
        config: &Settings,
        replica: &Replica,
        clients: &mut Clients,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        let own = self.identity.server;
        let leader = replica.raft().leader();
        let Some(leader) = leader.filter(|id| *id == own || replica.raft().has_link(*id)) else {
            for own in &mut self.requested.own {
                own.sent = None;
            }
            return;
        };
        let is_self = leader == own;
        let term = replica.raft().current_term();
        let resend_after = config.resend_after();
        let mut due = Vec::new();
        for own in &mut self.requested.own {
            let is_there = own.sent.is_some_and(|sent| {
                let is_same = sent.term == term && sent.leader == leader;
                is_same && now < sent.at.after(resend_after)
            });
            if !is_there {
                own.asked = Some(leader);
                own.sent = Some(Sent { at: now, term, leader });
                due.push((own.id, own.words.clone()));
            }
        }
        for (id, words) in due {
            if is_self {
                self.enqueue_admin(replica, clients, now, (leader, id), &words, effects);
            } else {
                self.send(replica, leader, Message::Admin { id, term, words }, effects);
            }
        }
    }

    /// Sends `leader` one `RAFT TRANSFER` to this node, whose answer is ignored.
    pub(super) fn ask_for_leadership(
        &mut self,
        replica: &Replica,
        leader: ServerId,
        effects: &mut Vec<Effect>,
    ) {
        let id = self.requested.next_id();
        let (own, mut args) = (self.identity.server.to_string(), Vec::new());
        ["RAFT", "TRANSFER", &own].iter().for_each(|arg| push_arg(&mut args, arg.as_bytes()));
        let (term, words) = (replica.raft().current_term(), encode_args(Args::new(3, &args)));
        self.send(replica, leader, Message::Admin { id, term, words }, effects);
    }

    /// Queues a request on the leader, unless it is already queued or answered.
    pub(crate) fn enqueue_admin(
        &mut self,
        replica: &Replica,
        clients: &mut Clients,
        now: Instant,
        (from, id): (ServerId, AdminId),
        words: &[u8],
        effects: &mut Vec<Effect>,
    ) {
        let requested = &mut self.requested;
        let known =
            requested.answered.iter().find(|(asked, known, _)| (*asked, *known) == (from, id));
        if let Some((_, _, answer)) = known {
            let answer = answer.clone();
            return self.respond(replica, clients, from, id, answer, effects);
        }
        if requested.held.iter().any(|held| (held.from, held.id) == (from, id)) {
            return;
        }
        if requested.held.len() >= limits::ADMIN_REQUESTS {
            let text = format!(
                "ERR too many membership change requests are pending at the leader (at most {})",
                limits::ADMIN_REQUESTS
            );
            return self.respond(
                replica,
                clients,
                from,
                id,
                Answer::Refused(text.to_owned()),
                effects,
            );
        }
        let admin = decode_args(words).map(parse);
        match admin {
            Some(Ok(admin)) => {
                requested.held.push(Held { from, id, admin, since: now, stage: Stage::Waiting });
            }
            Some(Err(error)) => {
                let text = error.message().into_owned();
                self.respond(replica, clients, from, id, Answer::Refused(text), effects);
            }
            None => self.malformed_requests += 1,
        }
    }

    fn respond(
        &mut self,
        replica: &Replica,
        clients: &mut Clients,
        from: ServerId,
        id: AdminId,
        answer: Answer,
        effects: &mut Vec<Effect>,
    ) {
        if from == self.identity.server {
            return self.requested.answer_own(id, &answer, clients, effects);
        }
        let answer = match answer {
            Answer::Text(text) => Answer::Text(shortened(text)),
            Answer::Refused(text) => Answer::Refused(shortened(text)),
            Answer::Done => Answer::Done,
        };
        let answered = &mut self.requested.answered;
        if !answered.iter().any(|(asked, known, _)| (*asked, *known) == (from, id)) {
            if answered.len() >= limits::ADMIN_ANSWERS {
                answered.pop_front();
            }
            answered.push_back((from, id, answer.clone()));
        }
        self.send(replica, from, Message::AdminResponse { id, answer }, effects);
    }

    /// Starts a request, or checks whether it has finished.
    fn advance_request(
        &mut self,
        config: &Settings,
        replica: &mut Replica,
        now: Instant,
        request: &mut Held,
    ) {
        let next = match &request.stage {
            // Its client has got an error by now, and must not be surprised by a late pause.
            Stage::Waiting
                if matches!(request.admin.request, AdminRequest::Pause { .. })
                    && now >= request.since.after(config.client.request_timeout) =>
            {
                Ok(Stage::Finished(Answer::Refused(
                    "CLUSTERDOWN the leader is busy; try again".to_owned(),
                )))
            }
            Stage::Waiting => self.begin(config, replica, now, &request.admin),
            Stage::Started(index) if replica.raft().change_concluded(*index) => {
                Ok(Stage::Finished(Answer::Done))
            }
            Stage::Pausing(index) if replica.last_applied() >= *index => {
                Ok(Stage::Finished(Answer::Done))
            }
            Stage::HandingOver if !replica.raft().is_handing_over() => {
                let text = "ERR leadership transfer timed out; the leader is unchanged";
                Ok(Stage::Finished(Answer::Refused(text.to_owned())))
            }
            Stage::Started(_) | Stage::Pausing(_) | Stage::HandingOver | Stage::Finished(_) => {
                return;
            }
        };
        match next {
            Ok(stage) => request.stage = stage,
            Err(refused) => {
                let retry_timeout = config.client.request_timeout / 2;
                if !refused.is_retryable() || now >= request.since.after(retry_timeout) {
                    request.stage = Stage::Finished(Answer::Refused(refusal(&refused)));
                }
            }
        }
    }

    fn begin(
        &mut self,
        config: &Settings,
        replica: &mut Replica,
        now: Instant,
        admin: &Admin,
    ) -> Result<Stage, ChangeRefused> {
        if let Some(problem) = self.growth_problem(config, replica, &admin.request) {
            return Ok(Stage::Finished(Answer::Refused(problem)));
        }
        if let AdminRequest::Pause { ms } = admin.request {
            return Ok(replica.log_pause(now, ms).map_or(Stage::Waiting, Stage::Pausing));
        }
        if let AdminRequest::Fence { successor } = admin.request {
            return Ok(fence_paused(replica, now, successor));
        }
        if admin.dry_run {
            return Ok(Stage::Finished(self.dry_run(replica, now, &admin.request)));
        }
        if let AdminRequest::Transfer { to } = admin.request {
            let stays = to == Some(self.identity.server);
            if !stays {
                replica.raft_mut().hand_over_to(now, to)?;
                replica.raft_mut().explain_transfer("a client sent RAFT TRANSFER");
            }
            self.requested.has_chosen_leader = true;
            return Ok(if stays { Stage::Finished(Answer::Done) } else { Stage::HandingOver });
        }
        let change = match self.change_of(replica, now, &admin.request) {
            Ok(change) => change,
            Err(text) => return Ok(Stage::Finished(Answer::Refused(text))),
        };
        let force = matches!(admin.request, AdminRequest::Remove { force: true, .. });
        if let Some(risk) = halting_risk(replica, &admin.request).filter(|_| !force) {
            return Ok(Stage::Finished(Answer::Refused(format!("ERR {risk}"))));
        }
        let begun = replica.raft_mut().propose_change(now, &change, force)?;
        Ok(begun.map_or(Stage::Finished(Answer::Done), Stage::Started))
    }

    /// The error if the request would add a member to a cluster that must not grow.
    fn growth_problem(
        &self,
        config: &Settings,
        replica: &Replica,
        request: &AdminRequest,
    ) -> Option<String> {
        let (AdminRequest::Add { id, .. } | AdminRequest::Replace { new: id, .. }) = request else {
            return None;
        };
        let peer = &request.addresses().filter(|_| replica.member(*id).is_none())?.peer;
        if let Some(other) = replica.outline().fenced_for().or(self.rivals.prevailing()) {
            return Some(format!("CLUSTERDOWN {}", fence::cause(other)));
        }
        config.would_bootstrap_alone().then(|| {
            let problem = missing_join(config.id, &[peer]);
            format!("ERR {problem}; then run CONFIG RELOAD on that node, and try again")
        })
    }

    /// Translates a request into a change of the current membership.
    ///
    /// # Errors
    /// The error reply for an invalid request.
    pub(super) fn change_of(
        &self,
        replica: &Replica,
        now: Instant,
        request: &AdminRequest,
    ) -> Result<Change, String> {
        let membership = replica.raft().membership();
        match request {
            AdminRequest::Add { id, addresses, learner } => {
                let (id, promote) = (*id, !learner);
                let add = |addresses| Change::Add { id, addresses, promote, replaces: None };
                let Some(member) = membership.member(id) else {
                    let addresses = addresses.clone().ok_or_else(|| {
                        format!(
                            "ERR server {id} is not a member: give its addresses, as in RAFT ADD \
                             {id} peer-address client-address"
                        )
                    })?;
                    return Ok(add(addresses));
                };
                let own = addresses_of(member);
                let is_same = addresses.as_ref().is_none_or(|given| *given == own);
                if !is_same || !member.has_incarnation() || replica.raft().is_reachable(now, id) {
                    return Ok(add(addresses.clone().unwrap_or(own)));
                }
                match self.requested.stray(now, id) {
                    Some(Refusal::OldCopy) => Err(format!(
                        "ERR server {id} ran on an old copy of its data directory, which it \
                         quarantines at startup: start it if it is not running, then retry"
                    )),
                    Some(_) => Ok(Change::Readmit { id }),
                    None if addresses.is_some() => Ok(add(own)),
                    None => Err(format!(
                        "ERR server {id} is already a member and is unreachable: if it lost its \
                         disk, start it first, then retry"
                    )),
                }
            }
            AdminRequest::Remove { id, .. } => Ok(Change::Remove { id: *id }),
            AdminRequest::Promote { id } => Ok(Change::Promote { id: *id }),
            AdminRequest::Replace { old, new, addresses } => {
                let is_member = |id: &ServerId| membership.member(*id).is_some();
                if !is_member(old) && !is_member(new) {
                    return Err(refusal(&ChangeRefused::NotMember(*old)));
                }
                let votes = membership.member(*new).is_some_and(|member| member.voter);
                if old == new || (votes && is_member(old)) {
                    return Err(format!(
                        "ERR server {new} is already a member: give the new server an unused ID, \
                         or run RAFT REMOVE {old}"
                    ));
                }
                let (id, addresses) = (*new, addresses.clone());
                Ok(Change::Add { id, addresses, promote: true, replaces: Some(*old) })
            }
            AdminRequest::Move { id, addresses, keeps_http } => {
                let mut addresses = addresses.clone();
                if let Some(member) = membership.member(*id).filter(|_| *keeps_http) {
                    addresses.http.clone_from(&member.http);
                }
                Ok(Change::Move { id: *id, addresses })
            }
            AdminRequest::Transfer { .. }
            | AdminRequest::Pause { .. }
            | AdminRequest::Fence { .. } => {
                unreachable!("it changes no membership")
            }
        }
    }

    /// Readmits the members that lost their disk, if automatic readmission is configured.
    fn readmit_strays(&mut self, config: &Settings, replica: &mut Replica, now: Instant) {
        if config.cluster.readmit == Readmit::Manual || !replica.raft().is_ready() {
            return;
        }
        let is_lost = |id: &ServerId| self.requested.stray(now, *id) == Some(Refusal::LostDisk);
        let lost: Vec<ServerId> = self.requested.strays.keys().copied().filter(is_lost).collect();
        for id in lost {
            let is_met = replica
                .raft()
                .membership()
                .member(id)
                .is_some_and(|member| member.has_incarnation());
            if is_met
                && replica.raft_mut().propose_change(now, &Change::Readmit { id }, false).is_ok()
            {
                self.requested.forget_stray(id);
            }
        }
    }
}

/// Logs the entry by which a cluster fences itself, and waits for its effect.
fn fence_paused(replica: &mut Replica, now: Instant, successor: Lineage) -> Stage {
    let store = replica.outline();
    if store.fenced_for().is_some() {
        Stage::Finished(Answer::Done)
    } else if store.unfenced_from() == Some(successor) {
        let text = "ERR this fence was lifted before; send CLIENT UNPAUSE, and then repeat it";
        Stage::Finished(Answer::Refused(text.to_owned()))
    } else {
        replica.log_fence(now, successor);
        Stage::Waiting
    }
}

fn parse(args: Args<'_>) -> Result<Admin, CommandError> {
    let is = |at, word: &[u8]| args.get(at).is_some_and(|it| it.eq_ignore_ascii_case(word));
    if let Some((_, Some(successor))) = is(1, b"fence").then(|| fence::parse(args).ok()).flatten() {
        return Ok(Admin { request: AdminRequest::Fence { successor }, dry_run: false });
    }
    if !is(0, b"client") {
        return membership::parse(args);
    }
    let ms = is(1, b"pause").then(|| clients::pause(args)).transpose()?;
    let ms = ms.map(|it| it.ms.min(limits::PAUSE_MS_MAX));
    Ok(Admin { request: AdminRequest::Pause { ms }, dry_run: false })
}

/// Cuts an answer to the length that another node accepts.
fn shortened(mut text: String) -> String {
    const MARK: &str = " ... (shortened; ask the leader for the whole answer)";
    if text.len() > limits::ADMIN_BYTES {
        let end = (0..=limits::ADMIN_BYTES - MARK.len()).rfind(|end| text.is_char_boundary(*end));
        text.replace_range(end.unwrap_or(0).., MARK);
    }
    text
}

/// Why `request` would leave no voter that can serve.
pub(super) fn halting_risk(replica: &Replica, request: &AdminRequest) -> Option<String> {
    let AdminRequest::Remove { id, .. } = *request else { return None };
    replica.raft().is_last_to_serve(id).then(|| {
        format!(
            "every voter except server {id} is halted, so the cluster would stop serving; bring \
             a halted node back first, or add FORCE"
        )
    })
}

/// The error for a change that may have been made, or may still be.
fn in_doubt(timeout: Duration) -> Reply {
    let why = within(timeout, "the request did not complete");
    Reply::Error(format!("INDOUBT {why}; it may still take effect: see RAFT NODES").into())
}

/// The error reply for a refused change: the cause and the remedy.
pub(crate) fn refusal(refused: &ChangeRefused) -> String {
    use ChangeRefused as R;
    match refused {
        R::NotLeader => "CLUSTERDOWN this server is no longer the leader".to_owned(),
        R::NotReady => {
            "CLUSTERDOWN the leader has not committed an entry of its term yet; try again"
                .to_owned()
        }
        R::Underway => {
            "ERR another membership change is in progress; try again when RAFT NODES shows no \
             member joining or leaving"
                .to_owned()
        }
        R::Transferring => "ERR leadership is being transferred; try again".to_owned(),
        R::LogFull => "MISCONF the leader's disk is full; the membership is unchanged".to_owned(),
        R::BadId => "ERR 0 is not a valid server ID: expected a number, 1 or above".to_owned(),
        R::TooMany => {
            format!("ERR a cluster has at most {} members; RAFT REMOVE one first", limits::MEMBERS)
        }
        R::IdTaken(known) => format!(
            "ERR a member with this ID exists at peer address {} and client address {}: choose \
             another ID, or run RAFT MOVE",
            known.peer, known.client
        ),
        R::AddressTaken(address, id) => {
            format!("ERR {address} is already used by server {id}; choose another address")
        }
        R::NotMember(id) => {
            format!("ERR server {id} is not a member; RAFT NODES lists the members")
        }
        R::LastVoter => {
            "ERR change would leave no voters; RAFT ADD another server first".to_owned()
        }
        R::QuorumAtRisk { voters, in_touch } => format!(
            "ERR change would lose quorum: of the resulting voters ({}), {} reachable, {} \
             required; restore the others first, or use FORCE and risk losing write availability",
            list(voters),
            in_touch.len(),
            voters.len() / 2 + 1
        ),
        R::NotSuccessor(id) => format!(
            "ERR cannot transfer leadership to server {id}: the target must be another reachable \
             voter; see RAFT NODES"
        ),
    }
}

/// Formats IDs as a comma-separated list.
pub(crate) fn list(ids: &[ServerId]) -> String {
    let ids: Vec<String> = ids.iter().map(ServerId::to_string).collect();
    ids.join(", ")
}
