//! The subscribers of the whole cluster, as far as this node knows them without asking.

use super::Subscriptions;
use crate::kv::dispatch::Audience;
use crate::node::contacts::Contacts;
use crate::types::ServerId;

/// This node's subscribers, and those that the reachable peers have announced.
pub struct Reachable<'a> {
    pub subscriptions: &'a Subscriptions,
    pub contacts: &'a Contacts,
}

impl Reachable<'_> {
    fn includes(&self) -> impl Fn(ServerId) -> bool {
        |peer| self.contacts.is_reachable(peer)
    }
}

impl Audience for Reachable<'_> {
    fn receivers(&self, is_sharded: bool, channel: &[u8], steps: &mut usize) -> usize {
        self.subscriptions.audience(is_sharded).receivers(channel, steps)
            + self.subscriptions.peers.receivers(self.includes(), (is_sharded, channel), steps)
    }

    fn subscribers(&self, is_sharded: bool, channel: &[u8]) -> usize {
        self.subscriptions.audience(is_sharded).subscribers_of(channel)
            + self.subscriptions.peers.subscribers(self.includes(), (is_sharded, channel))
    }

    fn channels(&self, is_sharded: bool) -> Vec<&[u8]> {
        let own = self.subscriptions.audience(is_sharded).channels();
        own.chain(self.subscriptions.peers.channels(self.includes(), is_sharded)).collect()
    }

    fn patterns(&self) -> Vec<&[u8]> {
        let own = self.subscriptions.subscribers().patterns();
        own.chain(self.subscriptions.peers.patterns(self.includes())).collect()
    }
}
