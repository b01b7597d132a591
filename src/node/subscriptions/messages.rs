//! The encoded events of one prefix, which its watchers share.

use std::cell::OnceCell;

use bytes::Bytes;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::Revision;
use raftkv_commands::server::watches::as_arrays;
use raftkv_kv::commands::server::watches::{push_change, push_commit, push_update};
use raftkv_kv::state::history::{Change, ChangeKind, Detail};
use raftkv_proto::reply::Protocol;

/// Events, concatenated.
#[derive(Default, Debug)]
pub(super) struct Messages {
    pub(super) bytes: Vec<u8>,
    starts: Vec<usize>,
    /// For each change, the last commit before it and its own revision.
    revisions: Vec<(Revision, Revision)>,
    /// A change with a large value is missing from them.
    pub(super) lacks_large: bool,
    /// The messages in each protocol, encoded once on first use.
    encoded: [OnceCell<Bytes>; 2],
}

impl Messages {
    /// The single event that `push` encodes.
    pub(super) fn event(
        push: fn(&mut Vec<u8>, &[u8], Revision),
        prefix: &[u8],
        revision: Revision,
    ) -> Self {
        let mut bytes = Vec::new();
        push(&mut bytes, &prefix[1..], revision);
        Messages { bytes, starts: vec![0], ..Messages::default() }
    }

    /// Appends a message, and returns its size.
    pub(super) fn add(&mut self, prefix: &[u8], change: &Change<'_>, detail: Detail) -> usize {
        if detail.is_large {
            self.lacks_large = true;
            return 0;
        }
        let start = self.bytes.len();
        self.starts.push(start);
        self.revisions.push((detail.after_commit, change.revision));
        let push = if detail.is_special && change.kind == ChangeKind::Set {
            push_update
        } else {
            push_change
        };
        push(&mut self.bytes, &prefix[1..], change);
        self.bytes.len() - start
    }

    /// The same changes with commit events. `open` is the last revision that the watcher has got, unless
    /// a commit has followed it. The prefix has no further change up to the commit `next`.
    pub(super) fn with_commits(
        &self,
        prefix: &[u8],
        open: &mut Option<Revision>,
        next: Option<Revision>,
    ) -> Messages {
        let mut all = Messages::default();
        let close = |all: &mut Messages, open: &mut Option<Revision>, commit: Revision| {
            if open.take_if(|last| *last <= commit).is_some() {
                all.starts.push(all.bytes.len());
                push_commit(&mut all.bytes, &prefix[1..], commit);
            }
        };
        let ends = self.starts.iter().copied().skip(1).chain([self.bytes.len()]);
        for ((start, end), (commit, revision)) in self.starts.iter().zip(ends).zip(&self.revisions)
        {
            let is_early = is_on(Mutation::WatchCommitsEarly);
            close(&mut all, open, if is_early { revision.prev() } else { *commit });
            all.starts.push(all.bytes.len());
            all.bytes.extend_from_slice(&self.bytes[*start..end]);
            *open = Some(*revision);
        }
        next.into_iter().for_each(|commit| close(&mut all, open, commit));
        all
    }

    /// No message may be added after this.
    pub(super) fn in_protocol(&self, protocol: Protocol) -> Bytes {
        let encode = || {
            let mut bytes = self.bytes.clone();
            if protocol == Protocol::Resp2 {
                as_arrays(&mut bytes, &self.starts);
            }
            Bytes::from(bytes)
        };
        self.encoded[protocol as usize].get_or_init(encode).clone()
    }
}
