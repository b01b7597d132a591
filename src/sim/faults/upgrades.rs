//! Rolling upgrades: each server restarts from an older build into a newer one at its own time.
//!
//! Only one command set version exists so far, so two ordinary commands are treated as new. The
//! *known-commands* invariant requires that a version activates only once every member supports it,
//! and that its commands are not logged before then.
//!
//! A separate RNG derived from the seed keeps runs without these faults unchanged.

use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use crate::kv::versions::{Build, THIS};
use crate::sim::script::{Fault, Kind, Script, Settings};
use crate::sim::world::{Event, World};
use crate::types::{CommandSet, ServerId};

/// What is drawn here is not what is drawn elsewhere from the same seed.
const SALT: u64 = 0x0bad_5eed_0b1d_5eed;

/// One seed in so many, this one, has two versions side by side.
const UPGRADES_IN: u64 = 7;
const UPGRADES_AT: u64 = 3;

/// What the clients need of the newer build.
const NEWER: &[(&str, CommandSet)] = &[("append", CommandSet(2)), ("cas", CommandSet(2))];
/// The build that all servers begin with, and the one that they are upgraded to.
const OLD: Build = Build { known: CommandSet::FIRST, newer: NEWER };
const NEW: Build = Build { known: CommandSet(2), newer: NEWER };

/// The build that servers begin with.
pub(crate) fn first_build(settings: &Settings) -> Build {
    if settings.upgrades > 0 { OLD } else { THIS }
}

/// Whether this file plans faults of that kind.
pub(crate) fn plans(kind: Kind) -> bool {
    kind == Kind::Upgrade
}

/// Says whether servers begin with an older build. Who has a session asks until there is an answer,
/// and there is none as long as a member can't be upgraded because it has lost its disk.
pub(crate) fn settle(seed: u64, settings: &mut Settings) {
    settings.upgrades = u64::from(seed % UPGRADES_IN == UPGRADES_AT && settings.sessions == 0);
}

/// Every machine is upgraded once: mostly one soon behind the other, as operators do it. In some seeds
/// the spare ones are forgotten: one that is added later is too old for the log, and stops.
pub(crate) fn plan(seed: u64, settings: &Settings, faults: &mut Vec<Fault>) {
    if settings.upgrades == 0 {
        return;
    }
    let mut random = Xoshiro256PlusPlus::seed_from_u64(seed ^ SALT);
    let begin = random.random_range(0..settings.chaos_ms);
    let apart = random.random_range(1..400);
    for (place, a) in (1..=settings.machines()).enumerate() {
        let at_ms = match random.random_range(0..5) {
            0 => random.random_range(0..settings.chaos_ms),
            _ => begin + place as u64 * apart,
        };
        if !is_forgotten(seed, settings, a) {
            faults.push(Fault { at_ms, kind: Kind::Upgrade, a, b: 0, c: 0 });
            continue;
        }
        // It is added when the world says so, and never before.
        faults.retain(|fault| match fault.kind {
            Kind::Add => fault.b != a,
            Kind::Replace => fault.c != a,
            _ => true,
        });
        faults.push(Fault { at_ms: 0, kind: Kind::Launch, a, b: 0, c: 0 });
    }
}

/// Whether nobody upgrades this machine.
fn is_forgotten(seed: u64, settings: &Settings, machine: u64) -> bool {
    machine > settings.nodes && (seed / UPGRADES_IN).is_multiple_of(2)
}

impl World {
    /// This leader has put the newer version into its log, and it is not in force yet: now a machine
    /// is added that nobody has upgraded, and all disks are slow for a while. Who is added later is
    /// refused by its hello already, and never has such a log.
    pub(crate) fn add_forgotten(&mut self, leader: ServerId) {
        let Script { seed, settings, .. } = &self.script;
        let slow_ms = settings.election_min_ms / 2;
        let is_left_behind = |id: &ServerId| {
            let server = &self.servers[id];
            let is_asked_for = || self.has_asked(&format!("RAFT ADD {id} "));
            server.process.is_some() && is_forgotten(*seed, settings, id.0) && !is_asked_for()
        };
        let Some(id) = self.ids().into_iter().find(is_left_behind) else {
            return;
        };
        let fault = |kind, a, b| Event::Strike { fault: Fault { at_ms: 0, kind, a, b, c: 0 } };
        for member in 1..=settings.nodes {
            self.plan(Duration::ZERO, fault(Kind::Stall, member, slow_ms));
            self.plan(Duration::from_millis(6 * slow_ms), fault(Kind::Stall, member, 0));
        }
        self.plan(Duration::ZERO, fault(Kind::Add, leader.0, id.0));
    }

    /// The server's process dies, and the next one is of the newer build.
    pub(crate) fn upgrade(&mut self, id: ServerId) -> bool {
        let server = self.servers.get_mut(&id).expect("a server of this world");
        if self.script.settings.upgrades == 0 || server.build.known == NEW.known {
            return false;
        }
        server.build = NEW;
        if self.node(id).is_some() {
            self.kill(id);
            self.plan(Duration::from_millis(20), Event::Start { server: id });
        }
        true
    }

    /// A process was too old for the log: it was no member when the version was raised, so nobody
    /// asked what it knows.
    pub(crate) fn outdated(&mut self, id: ServerId, in_force: CommandSet) {
        let known = self.servers[&id].build.known;
        assert!(known < in_force, "known-commands: n{id} knows {known}, and stops for it");
        self.servers.get_mut(&id).expect("a server of this world").build = NEW;
        self.strike("outdated-stop");
    }
}
