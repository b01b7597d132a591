//! Validates peer handshakes.
//!
//! A hello carries the sender's incarnation, boot counter and process nonce. Together they reveal a
//! node that lost its disk or runs on an old copy of it.

use raftkv_base::limits;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::testing::{Mark, reached};
use raftkv_base::types::{Identity, Incarnation, Instant, Lineage, LogIndex, ServerId};
use raftkv_config::Settings;
use raftkv_proto::hello::{Hello, PeerRefusal, Refusal, Role};
use raftkv_replica::{Notices, Replica};

use super::Members;

/// The result of an accepted handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// The sender.
    pub peer: ServerId,
    /// Its data directory.
    pub incarnation: Incarnation,
    /// The peer's process, if it is new to this node. It must be recorded durably before the
    /// handshake counts.
    pub record: Option<Identity>,
    /// The peer's previously recorded process.
    pub(crate) known: Option<Identity>,
    /// The peer's lineage, if this empty node adopts it. It must be made durable first.
    pub adopt: Option<Lineage>,
}

impl Members {
    /// See [`Node::hello_to`](crate::Node::hello_to).
    pub(crate) fn hello_to(&self, config: &Settings, replica: &Replica, peer: ServerId) -> Hello {
        let member = replica.raft().membership().member(peer);
        let identity = &self.identity;
        let admitted = member.map(|member| member.incarnation);
        let guest = self.known_peers.get(&peer).filter(|_| self.is_guest(replica, peer));
        let guest = guest.map(|identity| identity.incarnation);
        let receiver_incarnation = guest.or(admitted).unwrap_or(Incarnation::ZERO);
        Hello {
            role: Role::Peer,
            cluster: config.cluster.name.clone(),
            sender: identity.server,
            receiver: self.rivals.receiver(peer),
            sender_incarnation: identity.incarnation,
            receiver_incarnation,
            boot: identity.boot,
            nonce: identity.nonce,
            membership_index: replica.raft().membership_index(),
            lineage: self.lineage_state.lineage,
            is_blank: replica.is_blank(),
            command_set: replica.known_command_set(),
            introduction: self.rivals.is_introduced(peer).then(|| self.introduction(replica)),
        }
    }

    /// See [`Node::judge_hello`](crate::Node::judge_hello).
    pub(crate) fn judge_hello(
        &mut self,
        config: &Settings,
        replica: &mut Replica,
        notices: &mut Notices,
        now: Instant,
        hello: &Hello,
    ) -> Result<Verdict, PeerRefusal> {
        self.judge(config, replica, notices, now, hello).map_err(|refused| {
            let is_wanted = (refused.code == Refusal::Lineage || hello.is_blank)
                && refused.code != Refusal::Cluster
                && hello.command_set.min(replica.known_command_set()).records_ancestry()
                && !replica.is_blank();
            PeerRefusal { introduction: is_wanted.then(|| self.introduction(replica)), ..refused }
        })
    }

    fn judge(
        &mut self,
        config: &Settings,
        replica: &mut Replica,
        notices: &mut Notices,
        now: Instant,
        hello: &Hello,
    ) -> Result<Verdict, PeerRefusal> {
        self.check_address(config, replica, notices, now, hello)?;
        let (peer, incarnation) = (hello.sender, hello.sender_incarnation);
        let membership = replica.raft().membership();
        let member = membership.member(peer).filter(|member| member.has_incarnation());
        if let Some(known) = member.map(|member| member.incarnation)
            && known != incarnation
            && !self.is_from_newer_membership(replica, hello)
            && !is_on(Mutation::LostDiskTakesPart)
        {
            self.requested.note_stray(now, peer, Refusal::LostDisk);
            self.admission.forget_wrong_node(peer);
            reached(Mark::LostDiskTold);
            let mut text = format!(
                "server {peer} is a member on data directory {known}, not on {incarnation}: it \
                 lost its disk, or was given another one, and must be admitted again"
            );
            if replica.raft().link(peer) == Some(known) {
                text += "; or another server with the same ID is already connected";
            }
            return Err(PeerRefusal::new(Refusal::LostDisk, text));
        }
        let mut members = membership.members().iter();
        let taken = members.find(|other| other.incarnation == incarnation && other.id != peer);
        if let Some(other) = taken {
            let text = format!("data directory {incarnation} belongs to server {}", other.id);
            return Err(PeerRefusal::new(Refusal::Sender, text));
        }
        let cluster = self.cluster_of(config, hello.lineage, hello.is_blank);
        let identity =
            Identity { cluster, server: peer, incarnation, boot: hello.boot, nonce: hello.nonce };
        let known = self.known_peers.get(&peer).copied();
        let known = known.filter(|known| known.incarnation == incarnation);
        let is_old = known.is_some_and(|known| {
            hello.boot < known.boot || (hello.boot == known.boot && hello.nonce != known.nonce)
        });
        if is_old && !is_on(Mutation::AcceptsOldCopy) {
            self.requested.note_stray(now, peer, Refusal::OldCopy);
            reached(Mark::OldCopyTold);
            let text = format!(
                "server {peer} has run on a later state of data directory {incarnation} than boot \
                 {}: this is an old copy of it, and must be admitted again",
                hello.boot
            );
            return Err(PeerRefusal::new(Refusal::OldCopy, text));
        }
        self.check_not_in_use(replica, now, hello, known)?;
        self.check_version(replica, notices, now, hello)?;
        self.check_peer_limits(config, replica, peer)?;
        self.update_guest(replica, hello);
        if hello.membership_index > LogIndex::ZERO {
            replica.raft_mut().cancel_solo_bootstrap(now);
        }
        if hello.lineage.is_restored() && !hello.is_blank {
            replica.raft_mut().cancel_bootstrap(now);
        }
        self.note_own_listing(replica, notices, hello);
        let adopt = self.adopt(replica, notices, cluster, hello);
        let record = (known != Some(identity)).then_some(identity);
        let known = self.known_peers.insert(peer, identity);
        self.note_version(hello);
        Ok(Verdict { peer, incarnation, record, known, adopt })
    }

    /// Records whether the sender's membership lists this data directory. Only a member is believed
    /// that it does not, because any node of another cluster could claim that.
    fn note_own_listing(&mut self, replica: &mut Replica, notices: &mut Notices, hello: &Hello) {
        let (admission, index) = (&mut self.admission, hello.membership_index);
        let sender = replica
            .raft()
            .membership()
            .member(hello.sender)
            .filter(|member| member.has_incarnation());
        if hello.receiver_incarnation == self.identity.incarnation {
            admission.listed_as_of = admission.listed_as_of.max(index);
            self.admitted_again(replica, notices);
        } else if sender.is_some_and(|member| member.incarnation == hello.sender_incarnation) {
            admission.unlisted_as_of = admission.unlisted_as_of.max(index);
        }
    }

    /// Revokes an accepted handshake that could not be recorded.
    pub(crate) fn take_back(&mut self, verdict: &Verdict) {
        match verdict.known {
            Some(known) => self.known_peers.insert(verdict.peer, known),
            None => self.known_peers.remove(&verdict.peer),
        };
    }

    /// Checks that the handshake is addressed to this node and comes from a known peer.
    fn check_address(
        &mut self,
        config: &Settings,
        replica: &mut Replica,
        notices: &mut Notices,
        now: Instant,
        hello: &Hello,
    ) -> Result<(), PeerRefusal> {
        let own = self.identity;
        let refused = |code: Refusal, text: String| Err(PeerRefusal::new(code, text));
        if hello.role != Role::Peer {
            let text = "this is the peer port; clients must use the client port".to_owned();
            return refused(Refusal::Role, text);
        }
        if hello.cluster != config.cluster.name {
            let name = &config.cluster.name;
            let text = format!("this is cluster '{name}', not '{}'", hello.cluster);
            return refused(Refusal::Cluster, text);
        }
        self.note_former(replica, hello);
        self.check_lineage(config, replica, notices, now, hello)?;
        // A joining node does not know the ID of the node that it dialled.
        if hello.receiver != own.server && hello.receiver != ServerId::ZERO {
            let text = format!("this is server {}, not {}", own.server, hello.receiver);
            return refused(Refusal::Receiver, text);
        }
        if hello.sender == own.server || hello.sender == ServerId::ZERO {
            let text = format!("server ID {} is invalid or is this node's own", hello.sender);
            return refused(Refusal::Sender, text);
        }
        // Check this before the sender's membership: a wiped node may have bootstrapped its own
        // cluster, which knows no other node.
        let expected = hello.receiver_incarnation;
        let is_other = expected != Incarnation::ZERO && expected != own.incarnation;
        if is_other && !is_on(Mutation::LostDiskTakesPart) {
            let text = format!(
                "server {} knows this server on data directory {expected}, not on {}",
                hello.sender, own.incarnation
            );
            if !self.is_admitted_as_of(replica, hello.membership_index) {
                self.lost_disk(replica, now, text.clone());
            } else if hello.membership_index > replica.raft().membership_index() {
                self.log_directory_conflict(notices, &text);
            }
            return refused(Refusal::ReceiverIncarnation, text);
        }
        if !self.is_from_newer_membership(replica, hello)
            && !has_no_membership(replica)
            && !self.wants_peer(config, replica, hello.sender)
        {
            if hello.is_blank && config.cluster.nodes.iter().any(|node| node.id == hello.sender) {
                self.admission.joiners.insert(hello.sender, now);
            }
            let text = format!("server {} is not a member", hello.sender);
            return refused(Refusal::Sender, text);
        }
        Ok(())
    }

    /// Refuses a copy of a data directory whose original still runs. If the copy were accepted, the
    /// original would look like an old copy from then on and discard its data.
    ///
    /// A connected original is therefore sent a liveness probe. If it stays silent for
    /// [`limits::PEER_SILENCE`] it counts as dead, even if the connection is open. A node that lost
    /// its disk sends no messages, so it relies on the connection alone.
    fn check_not_in_use(
        &mut self,
        replica: &mut Replica,
        now: Instant,
        hello: &Hello,
        known: Option<Identity>,
    ) -> Result<(), PeerRefusal> {
        let (peer, incarnation) = (hello.sender, hello.sender_incarnation);
        let is_newer = known.is_some_and(|known| known.boot < hello.boot);
        if !is_newer || replica.raft().link(peer) != Some(incarnation) {
            return Ok(());
        }
        let asked = self.admission.liveness_probes.get(&peer).copied();
        if asked.is_some_and(|asked| now >= asked.after(limits::PEER_SILENCE)) {
            self.admission.liveness_probes.remove(&peer);
            return Ok(());
        }
        if asked.is_none() && !replica.raft().is_recovering() {
            self.admission.liveness_probes.insert(peer, now);
            replica.raft_mut().probe_liveness(peer);
        }
        reached(Mark::DirectoryInUse);
        let text = format!(
            "server {peer} is already connected with data directory {incarnation}: a copy of that \
             directory was started"
        );
        Err(PeerRefusal::new(Refusal::InUse, text))
    }

    /// Whether this node wants a connection with `peer`.
    fn wants_peer(&self, config: &Settings, replica: &Replica, peer: ServerId) -> bool {
        self.peers(config, replica).iter().any(|known| known.id == peer)
    }

    /// Whether `peer` was accepted because it knows a later membership than this node's committed
    /// one. Uncommitted entries may be replaced by a leader that this node does not know yet.
    pub(super) fn is_guest(&self, replica: &Replica, peer: ServerId) -> bool {
        let committed = replica.raft().committed_membership_index();
        self.admission.guests.get(&peer).is_some_and(|named| *named > committed)
    }

    /// Whether the sender is a member that this node cannot know yet, or not on that directory,
    /// because this node missed membership changes.
    ///
    /// The sender must know a later membership. It must also list this node on its current
    /// directory or, if this node knows that it is removed or not admitted, expect it as a new
    /// member. A sender that lost its disk knows no membership, so it never qualifies.
    fn is_from_newer_membership(&self, replica: &Replica, hello: &Hello) -> bool {
        let is_ahead = hello.membership_index > replica.raft().membership_index();
        let has_left = replica.was_removed() || (is_ahead && self.was_removed_while_away(replica));
        let is_out = has_left || replica.raft().is_recovering();
        let is_awaited = is_out && hello.receiver_incarnation == Incarnation::ZERO;
        (is_awaited || hello.receiver_incarnation == self.identity.incarnation)
            && hello.membership_index > replica.raft().committed_membership_index()
    }

    /// Records whether the sender is a guest.
    fn update_guest(&mut self, replica: &Replica, hello: &Hello) {
        if self.is_from_newer_membership(replica, hello) || has_no_membership(replica) {
            self.admission.guests.insert(hello.sender, hello.membership_index);
        } else {
            self.admission.guests.remove(&hello.sender);
        }
    }

    /// Limits the non-members that this node records, and reserves capacity for members. Otherwise
    /// anyone who can send a handshake could fill its memory and its meta file.
    fn check_peer_limits(
        &mut self,
        config: &Settings,
        replica: &Replica,
        peer: ServerId,
    ) -> Result<(), PeerRefusal> {
        let concerned: Vec<ServerId> =
            self.peers(config, replica).iter().map(|known| known.id).collect();
        let raft = replica.raft();
        self.admission.guests.retain(|id, _| concerned.contains(id) || raft.link(*id).is_some());
        let is_non_member = !concerned.contains(&peer);
        let non_members =
            self.admission.guests.keys().filter(|id| **id != peer && !concerned.contains(id));
        let bound = match is_non_member {
            true => limits::KNOWN_NON_MEMBERS,
            false => limits::KNOWN_PEERS,
        };
        let is_new = !self.known_peers.contains_key(&peer);
        let text = if is_non_member && non_members.count() >= limits::GUESTS {
            format!("too many non-members are connected; refusing server {peer}")
        } else if is_new && self.known_peers.len() >= bound {
            let count = self.known_peers.len();
            format!("too many known servers ({count}); cannot record another")
        } else {
            return Ok(());
        };
        Err(PeerRefusal::new(Refusal::Sender, text))
    }

    /// See [`Node::knows`](crate::Node::knows).
    pub(crate) fn knows(&self, config: &Settings, replica: &Replica, peer: ServerId) -> bool {
        let member =
            replica.raft().membership().member(peer).filter(|member| member.has_incarnation());
        let is_on_another = match (member, replica.raft().link(peer)) {
            (Some(member), Some(link)) => member.incarnation != link,
            _ => false,
        };
        let may_stay_open = !is_on_another || is_on(Mutation::LostDiskTakesPart);
        let is_in = self.wants_peer(config, replica, peer) && may_stay_open;
        !replica.raft().is_dismissed(peer)
            && (self.is_guest(replica, peer) || has_no_membership(replica) || is_in)
    }

    /// Handles a refusal of this node's handshake.
    pub(crate) fn hello_refused(
        &mut self,
        replica: &mut Replica,
        notices: &mut Notices,
        now: Instant,
        peer: Option<ServerId>,
        refused: &PeerRefusal,
    ) {
        if let Some(peer) = peer {
            self.admission.note_refusal(now, peer, refused.code);
        }
        if replica.is_blank() && refused.code != Refusal::Lineage && refused.introduction.is_some()
        {
            self.rivals.note_refusal(now, peer, refused);
        }
        match (refused.code, peer) {
            (Refusal::OldCopy, _) => {
                self.admission.is_old_copy = true;
                self.lost_disk(replica, now, refused.text.clone());
            }
            // A lagging member may still list this node on an older data directory.
            (Refusal::LostDisk, _) if !self.is_admitted_as_of(replica, LogIndex::ZERO) => {
                self.lost_disk(replica, now, refused.text.clone());
            }
            (Refusal::ReceiverIncarnation, Some(peer)) => {
                self.requested.note_stray(now, peer, Refusal::LostDisk);
            }
            // Log this only if it persists: the connection of this node's previous process may
            // still be open.
            (Refusal::InUse, _) => {
                let since = *self.admission.in_use_since.get_or_insert(now);
                if now > since.after(2 * limits::PEER_SILENCE) {
                    self.log_refusal(replica, notices, peer, refused);
                }
            }
            (Refusal::Lineage, _) => self.note_mismatch(replica, notices, now, peer, refused),
            // A probe for foreign clusters has found none.
            (_, None) if !replica.is_blank() => {}
            (Refusal::LostDisk | Refusal::Sender | Refusal::CommandSet, _) | (_, None) => {
                self.log_refusal(replica, notices, peer, refused)
            }
            _ => {}
        }
    }

    /// Logs, once, that a peer does not accept this node as a member.
    fn log_refusal(
        &mut self,
        replica: &Replica,
        notices: &mut Notices,
        peer: Option<ServerId>,
        refused: &PeerRefusal,
    ) {
        if std::mem::replace(&mut self.admission.has_logged_refusal, true) {
            return;
        }
        let hint = match refused.code {
            Refusal::InUse => "; stop this node, or it will replace the other one when that exits",
            Refusal::Sender if has_no_membership(replica) => {
                "; waiting to be added: run RAFT ADD on any member"
            }
            Refusal::Sender if replica.raft().is_leader() => {
                "; if that server has bootstrapped a separate cluster, stop it, empty its data \
                 directory, and start it with --join"
            }
            _ => "",
        };
        let by = peer.map_or(String::new(), |peer| format!(" by server {peer}"));
        notices.push(format!("not admitted{by}: {}{hint}", refused.text));
    }

    /// Logs, once, that a peer lists this node on another data directory, although this node is a
    /// member by its own log.
    fn log_directory_conflict(&mut self, notices: &mut Notices, text: &str) {
        if !std::mem::replace(&mut self.admission.has_logged_conflict, true) {
            notices.push(format!(
                "{text}: if this server lost its disk, it has bootstrapped a separate cluster; in \
                 that case stop it, move its data directory away, and start it with --join"
            ));
        }
    }

    /// See [`Node::recovering_reason`](crate::Node::recovering_reason).
    pub(crate) fn recovering_reason(&self) -> Option<&str> {
        self.admission.recovering_reason.as_deref()
    }

    pub(crate) fn lost_disk(&mut self, replica: &mut Replica, now: Instant, reason: String) {
        replica.raft_mut().lost_disk(now);
        // Liveness probes that are still unsent will never be sent.
        self.admission.liveness_probes.clear();
        self.admission.recovering_reason.get_or_insert(reason);
    }
}

/// Whether this node knows no membership, because it is bootstrapping or joining.
fn has_no_membership(replica: &Replica) -> bool {
    replica.raft().membership().is_empty()
}
