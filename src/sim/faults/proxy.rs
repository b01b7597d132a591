//! The faults of a proxy, which come in addition to those of the script.
//!
//! Its links are reset in the middle of their data, or lose all packets while their node is healthy.
//! Its path to one node or to all is cut, in one or both directions. It is also restarted. Whatever
//! a fault has held back arrives later, even on a link that the proxy has given up.

use std::time::Duration;

use rand::RngExt;

use crate::world::network::{Host, StreamId};
use crate::world::proxy::{ProxyEvent, ProxyHost, is_calm};
use crate::world::{Event, World};

impl World {
    /// Injects one fault, and schedules the next.
    pub(crate) fn disrupt_proxy(&mut self) {
        let (now, ProxyHost { random, busiest, .. }) = (self.now, self.proxy_host());
        let (node, mut pause) = (*busiest, Duration::from_millis(random.random_range(20..400)));
        match random.random_range(0..9) {
            0 | 1 => {
                self.count_fault("proxy-reset");
                self.network.reset_proxy(now, node);
            }
            2 | 3 => self.kill_proxy_links(),
            4 => self.restart_proxy(),
            _ => pause += self.cut_proxy_paths(),
        }
        self.schedule(pause, Event::Proxy(ProxyEvent::Fault));
    }

    /// Drops the packets of some of the connections that the clients share.
    fn kill_proxy_links(&mut self) {
        let host = self.proxy_host();
        let links = host.streams.iter().filter(|(socket, _)| host.taps.contains_key(socket));
        for stream in links.map(|(_, stream)| *stream).collect::<Vec<_>>() {
            let random = &mut self.proxy_host().random;
            let lasts = Duration::from_millis(random.random_range(50..6000));
            let ends = [&[0][..], &[1], &[0, 1], &[], &[]][random.random_range(0..5)];
            if !ends.is_empty() {
                self.count_fault("proxy-dead-link");
                self.drop_packets(stream, ends, lasts);
                self.observe_delayed_link(stream, self.now.after(lasts));
            }
        }
    }

    /// Returns how long the cut lasts.
    fn cut_proxy_paths(&mut self) -> Duration {
        let (is_calm, ids) = (is_calm(&self.script), self.ids());
        let ProxyHost { random, busiest, .. } = self.proxy_host();
        // Most cuts lose only replies, so that the commands still run.
        let (node, loses_requests) = (*busiest, random.random_bool(0.35));
        let is_total = !is_calm && random.random_bool(0.3);
        let lasts = Duration::from_millis(random.random_range(100..900));
        self.count_fault("proxy-cut");
        for node in ids.into_iter().filter(|id| *id == node || is_total).map(Host::Server) {
            self.network.proxy_cuts.insert((node, Host::Proxy));
            self.network.proxy_cuts.extend(loses_requests.then_some((Host::Proxy, node)));
        }
        self.schedule(lasts, Event::Proxy(ProxyEvent::Restore));
        lasts
    }

    pub(crate) fn restore_proxy_paths(&mut self) {
        for (stream, until) in self.network.back_off(self.now) {
            self.observe_delayed_link(stream, until);
        }
        self.network.proxy_cuts.clear();
        self.network.release(self.now);
    }

    /// Loses the packets that these ends of a connection send, for a while.
    pub(crate) fn drop_packets(&mut self, stream: StreamId, ends: &[usize], lasts: Duration) {
        ends.iter().for_each(|end| self.network.set_dropped(stream, *end, true));
        self.schedule(lasts, Event::LinkRestored { stream });
    }

    pub(crate) fn restore_link(&mut self, stream: StreamId) {
        (0..2).for_each(|end| self.network.set_dropped(stream, end, false));
        self.network.release(self.now);
    }
}
