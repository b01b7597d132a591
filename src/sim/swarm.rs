//! Generates a script from a seed: the cluster, the workload, and which faults occur how often.
//!
//! This is swarm testing (Groce et al., 2012): a run that omits most kinds of fault reaches states
//! that a run with all of them never does. The script depends only on the seed.
//!
//! In about a quarter of the seeds, `value_bytes` is odd, and nodes upload writes of more than 24 bytes
//! in parts. In about a sixth, it selects small size limits. A value of 40 KiB is then large, and a
//! few slow readers exceed `limits.max_client_buffers`.

use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use super::faults::{
    client_outages, lagging_clock, leader_isolation, membership_churn, partial_healing, upgrades,
};
use super::script::{Fault, Kind, Script, Settings};
use super::workload::{coordinators, etcd, misc_clients, watchers};
use super::world::proxy;

/// Makes this RNG independent of the world's, which uses the same seed.
const SALT: u64 = 0x5eed_5eed_5eed_5eed;

/// See [`SALT`].
const SNAPSHOT_SALT: u64 = 0x5a5a_5eed_5a5a_5eed;

/// KiB of log that trigger a snapshot. 0 selects the default, which no run reaches.
const SNAPSHOT_KIB: [u64; 6] = [0, 0, 1, 4, 16, 64];

/// One seed in this many has clients with sessions.
const SESSIONS_IN: u64 = 6;
const SESSIONS_AT: u64 = 4;

/// Another seed in `SESSIONS_IN` has clients with transactions.
const TRANSACTIONS_AT: u64 = 1;

/// One seed in this many pauses nodes in the middle of their turns.
const MID_TURN_PAUSES_IN: u64 = 8;
const MID_TURN_PAUSES_AT: u64 = 5;
const MID_TURN_PAUSE_PM: u64 = 1;

/// One seed in this many has pipelines so long that commands queued after a read resume in parts.
const PIPELINES_IN: u64 = 10_000;
const PIPELINES_AT: u64 = 1477;

/// One seed in this many has disk operations that take longer than an election timeout.
const SLOW_DISKS_IN: u64 = 97;
const SLOW_DISKS_AT: u64 = 31;

/// The script of a seed.
pub fn script(seed: u64) -> Script {
    let mut random = Xoshiro256PlusPlus::seed_from_u64(seed ^ SALT);
    let mut settings = settings(&mut random);
    // A separate RNG keeps these settings from changing the seed's other draws.
    let mut extra_random = Xoshiro256PlusPlus::seed_from_u64(seed ^ SNAPSHOT_SALT);
    settings.snapshot_kib = SNAPSHOT_KIB[extra_random.random_range(0..SNAPSHOT_KIB.len())];
    settings.rough_disks = extra_random.random_range(0..2);
    settings.expiry *= extra_random.random_range(1..=2);
    // Chosen without the RNG, so that the seed's other draws are unaffected.
    if seed % SESSIONS_IN == SESSIONS_AT {
        settings.sessions = 2;
    }
    if seed % SESSIONS_IN == TRANSACTIONS_AT {
        settings.transactions = 25;
    }
    if seed % PIPELINES_IN == PIPELINES_AT {
        (settings.pipeline, settings.value_bytes, settings.chaos_ms) = (100, 1_000_000, 400);
        (settings.clients, settings.think_ms) = (4, 5);
    }
    if seed % SLOW_DISKS_IN == SLOW_DISKS_AT {
        settings.disk_min_us = settings.election_min_ms * 1000;
        settings.disk_max_us = settings.election_max_ms * 1500;
        settings.request_timeout_ms = 20 * settings.election_max_ms;
    }
    settings.turn_work = turn_work(seed);
    if seed % DAYS_IN == DAYS_AT {
        last_a_day(&mut settings);
    }
    membership_churn::configure(seed, &mut settings);
    leader_isolation::configure(seed, &mut settings);
    watchers::configure(seed, &mut settings);
    etcd::configure(seed, &mut settings);
    misc_clients::configure(seed, &mut settings);
    upgrades::configure(seed, &mut settings);
    coordinators::configure(seed, &mut settings);
    client_outages::configure(seed, &mut settings);
    if settings.chaos_ms > LONG_MS {
        // An hour of log would overflow the small buffer, and the connection would be closed and
        // redialled constantly.
        settings.peer_output_kib = 0;
    }
    if seed % MID_TURN_PAUSES_IN == MID_TURN_PAUSES_AT {
        settings.stumble_pm = MID_TURN_PAUSE_PM;
        settings.stumble_ms = settings.election_min_ms;
    }
    partial_healing::configure(seed, &mut settings);
    let mut faults = Plan { random, settings: &settings, faults: Vec::new() }.all();
    membership_churn::plan(seed, &settings, &mut faults);
    leader_isolation::plan(seed, &settings, &mut faults);
    upgrades::plan(seed, &settings, &mut faults);
    client_outages::plan(seed, &settings, &mut faults);
    lagging_clock::plan(seed, &settings, &mut faults);
    for fault in faults.iter_mut().filter(|fault| fault.kind == Kind::ReadError) {
        // A read fails either while the node runs or during its startup.
        fault.c = settings.rough_disks * (fault.at_ms % 2);
    }
    faults.sort_by_key(|fault| fault.at_ms);
    let mut script = Script { seed, settings, faults };
    proxy::configure(&mut script);
    script.settings.value_bytes |= u64::from(seed % UPLOADS_IN >= UPLOADS_FROM);
    if SMALL_SIZES_AT.contains(&(seed % SMALL_SIZES_IN)) {
        script.settings.value_bytes = 2 * raftkv_base::limits::VALUE_BYTES as u64;
    }
    script
}

/// About a sixth of the seeds shrink all size limits, and write values that are large by those.
const SMALL_SIZES_IN: u64 = 31;
const SMALL_SIZES_AT: [u64; 5] = [11, 14, 17, 19, 24];

/// About a quarter of the seeds upload most of their writes in parts.
const UPLOADS_IN: u64 = 185;
const UPLOADS_FROM: u64 = 143;

fn settings(random: &mut Xoshiro256PlusPlus) -> Settings {
    let mut settings = Settings::default();
    let mut pick = |from: &[u64]| from[random.random_range(0..from.len())];
    settings.nodes = pick(&[1, 2, 3, 3, 3, 3, 4, 5, 5, 5, 6, 7]);
    settings.clients = pick(&[1, 2, 3, 4, 6]);
    settings.chaos_ms = pick(&[500, 1500, 3000, 5000]);
    (settings.election_min_ms, settings.election_max_ms, settings.heartbeat_ms) =
        [(150, 300, 50), (150, 300, 50), (50, 100, 15), (300, 900, 100)]
            [pick(&[0, 1, 2, 3]) as usize];
    settings.request_timeout_ms = pick(&[300, 1000, 5000]);
    settings.client_timeout_ms = pick(&[100, 500, 2000, 8000]);
    settings.segment_kib = pick(&[64, 64, 128, 256]);
    settings.delay_max_us = pick(&[80, 80, 1000, 10_000, 40_000]);
    settings.loss_pm = pick(&[0, 0, 0, 5, 30]);
    settings.frame_loss_pm = pick(&[0, 0, 0, 5, 50]);
    settings.copy_pm = pick(&[0, 0, 20, 100]);
    settings.copy_delay_ms = pick(&[5, 100, 2000]);
    settings.hours_pm = pick(&[0, 100]);
    settings.disk_max_us = pick(&[60, 300, 300, 5000, 30_000]);
    settings.turn_us = pick(&[1, 20, 200, 2000]);
    settings.skew_ppm = pick(&[0, 100, 500]);
    settings.pipeline = pick(&[1, 4, 4, 12]);
    settings.think_ms = pick(&[1, 5, 20, 100]);
    settings.keys = pick(&[1, 2, 3]);
    settings.value_bytes = pick(&[8, 8, 8, 300, 300, 6000, 6000, 30_000, 1_000_000]);
    settings.hello_pm = pick(&[0, 0, 0, 50, 300]);
    settings.odd_pc = pick(&[0, 0, 30]);
    settings.repeat_pc = pick(&[0, 0, 30]);
    settings.lease = pick(&[0, 0, 0, 1]);
    if settings.lease > 0 {
        settings.skew_ppm = pick(&[0, 500, 100_000]);
    }
    settings.expiry = pick(&[0, 1]);
    settings.move_pc = pick(&[0, 0, 2, 10]);
    settings.readers = pick(&[0, 0, 1, 3]);
    let minutes = pick(&[10, 20, 60]);
    if random.random_range(0..LONG_IN) == 0 {
        lengthen(&mut settings, minutes);
    }
    settings
}

/// One seed in four limits a turn to a few commands, so that batches and groups of reads are
/// interrupted.
fn turn_work(seed: u64) -> u64 {
    let mut random = Xoshiro256PlusPlus::seed_from_u64(seed ^ 0x7a5c_5eed_0ff1_ce00);
    let drawn = random.random_range(1..2000);
    if random.random_range(0..4) == 0 { drawn } else { 0 }
}

/// One seed in this many lasts from minutes to an hour.
const LONG_IN: u64 = 100;

/// Makes a run long enough for a disk to hang for minutes, or a minority to receive proposals for
/// an hour. Slow heartbeats keep it as cheap as other runs.
fn lengthen(settings: &mut Settings, minutes: u64) {
    settings.chaos_ms = minutes * 60_000;
    settings.heartbeat_ms = 500;
    (settings.election_min_ms, settings.election_max_ms) = (2500, 5000);
    settings.think_ms = settings.think_ms.max(20) * 100;
    settings.request_timeout_ms = settings.request_timeout_ms.max(5000);
    settings.client_timeout_ms = settings.client_timeout_ms.max(2000);
}

/// One seed in this many lasts a day.
const DAYS_IN: u64 = 1000;
const DAYS_AT: u64 = 302;
const DAY_MS: u64 = 24 * 3_600_000;

/// Makes a run last a day, with rare faults that persist for hours. The heartbeat is nearly the
/// slowest that the configuration allows, so the day takes seconds to simulate.
fn last_a_day(settings: &mut Settings) {
    settings.chaos_ms = DAY_MS;
    settings.heartbeat_ms = 5000;
    (settings.election_min_ms, settings.election_max_ms) = (25_000, 50_000);
    settings.think_ms = 60_000;
    settings.request_timeout_ms = 50_000;
    settings.client_timeout_ms = 80_000;
}

fn is_planned_separately(kind: Kind) -> bool {
    membership_churn::plans(kind)
        || leader_isolation::plans(kind)
        || upgrades::plans(kind)
        || client_outages::plans(kind)
}

/// Most kills happen within this many steps of a turn.
const MANY_STEPS: u64 = 11;

/// A run of more than this many milliseconds counts as long.
const LONG_MS: u64 = 60_000;

/// Generates the faults of a script.
struct Plan<'a> {
    random: Xoshiro256PlusPlus,
    settings: &'a Settings,
    faults: Vec<Fault>,
}

impl Plan<'_> {
    fn all(mut self) -> Vec<Fault> {
        // Choose about a third of the kinds, and inject each a few times.
        let kinds = Kind::ALL.iter().copied().filter(|kind| !is_planned_separately(*kind));
        let kinds: Vec<Kind> = kinds.filter(|_| self.random.random_bool(0.3)).collect();
        for kind in kinds {
            let times = match kind {
                Kind::Wipe
                | Kind::OldCopy
                | Kind::Rot
                | Kind::Misdirected
                | Kind::Stale
                | Kind::MetaRot
                | Kind::MetaCut
                | Kind::MetaStale
                | Kind::SegmentCut => 2,
                Kind::Suspend => 1,
                Kind::Isolate => 2,
                _ => self.random.random_range(1..=1 + self.settings.chaos_ms.min(5000) / 600),
            };
            for _ in 0..times {
                self.add(kind);
            }
        }
        self.faults.sort_by_key(|fault| fault.at_ms);
        self.faults
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.random.random_range(0..bound)
    }

    fn server(&mut self) -> u64 {
        self.random.random_range(1..=self.settings.machines())
    }

    /// A random node, or 0 for the leader.
    fn victim(&mut self) -> u64 {
        self.random.random_range(0..=self.settings.machines())
    }

    fn push(&mut self, at_ms: u64, kind: Kind, a: u64, b: u64, c: u64) {
        self.faults.push(Fault { at_ms, kind, a, b, c });
    }

    /// Adds a fault and, later, the event that ends it.
    fn add(&mut self, kind: Kind) {
        let at = self.below(self.settings.chaos_ms);
        // Some faults outlast the kernel's timeout for a silent connection.
        let lasts = match self.below(4) {
            _ if self.settings.chaos_ms > LONG_MS => self.settings.chaos_ms,
            0 => 4000,
            _ => 1000,
        };
        let later = at + 10 + self.below(lasts);
        let server = self.server();
        match kind {
            Kind::Kill => {
                let (victim, drawn) = (self.victim(), self.below(MANY_STEPS + 1));
                // Some turns have hundreds of steps.
                let after_steps = if drawn == MANY_STEPS { drawn + at % 300 } else { drawn };
                self.push(at, kind, victim, after_steps, 0);
                self.push(later, Kind::Start, 0, 0, 0);
            }
            Kind::PowerLoss | Kind::Stop => {
                let victim = self.victim();
                self.push(at, kind, victim, 0, 0);
                self.push(later, Kind::Start, 0, 0, 0);
            }
            Kind::KillAll | Kind::PowerLossAll | Kind::Ring | Kind::Start => {
                self.push(at, kind, 0, 0, 0);
                let end = if kind == Kind::Ring { Kind::Heal } else { Kind::Start };
                self.push(later, end, 0, 0, 0);
            }
            Kind::Pause => {
                let (victim, ms) = (self.victim(), 1 + self.below(1200));
                self.push(at, kind, victim, ms, 0);
            }
            Kind::Suspend => {
                let minutes = 1 + self.below(200);
                self.push(at, kind, 0, minutes, 0);
            }
            Kind::Wipe
            | Kind::Rot
            | Kind::Misdirected
            | Kind::Stale
            | Kind::MetaRot
            | Kind::MetaCut
            | Kind::SegmentCut => {
                let at = at.max(400);
                self.push(at, kind, server, 0, 0);
                self.push(at + 200, Kind::Start, server, 0, 0);
            }
            Kind::Save | Kind::OldCopy => {
                // Save a copy, restart twice so that peers see later boots, then restore the copy.
                self.push(at / 2, Kind::Save, server, 0, 0);
                for step in 1..=2 {
                    let at = at / 2 + step * 250;
                    self.push(at, Kind::Kill, server, 0, 0);
                    self.push(at + 20, Kind::Start, server, 0, 0);
                }
                self.push(at / 2 + 1100 + self.settings.chaos_ms / 4, Kind::OldCopy, server, 0, 0);
            }
            _ => self.add_lasting(kind, at, later, server),
        }
    }

    fn add_lasting(&mut self, kind: Kind, at: u64, later: u64, server: u64) {
        let other = self.server();
        match kind {
            Kind::Error => {
                let good = self.below(60);
                self.push(at, kind, server, good, 0);
            }
            Kind::Full | Kind::Space => {
                let kib = self.below(100);
                self.push(at, Kind::Full, server, kib, 0);
                self.push(later, Kind::Space, server, 0, 0);
            }
            Kind::Stall => {
                let (victim, ms) = (self.victim(), 5 + self.below(300));
                self.push(at, kind, victim, ms, 0);
                (1..=self.settings.machines()).for_each(|n| self.push(later, Kind::Stall, n, 0, 0));
            }
            Kind::Hang => {
                let server = if self.below(2) == 0 { 0 } else { server };
                self.push(at, kind, server, 300_000, 0);
                if server == 0 {
                    (1..=self.settings.machines())
                        .for_each(|n| self.push(later, Kind::Stall, n, 0, 0));
                    return;
                }
                self.push(later, Kind::Stall, server, 0, 0);
                self.push(later + 1, Kind::Kill, server, 0, 0);
                self.push(later + 200, Kind::Start, server, 0, 0);
            }
            Kind::Cut => {
                self.push(at, kind, server, other, 0);
                self.push(later, Kind::Heal, 0, 0, 0);
            }
            Kind::Split => {
                let mask = self.below(256 << self.settings.spares.min(4));
                self.push(at, kind, mask, 0, 0);
                self.push(later, Kind::Heal, 0, 0, 0);
            }
            Kind::Isolate => {
                // Usually isolate the leader, until long after another is elected. In the meantime
                // it could serve stale reads.
                let victim = if self.below(4) > 0 { 0 } else { server };
                self.push(at, kind, victim, 0, 0);
                self.push(later + 2 * self.settings.election_max_ms, Kind::Heal, 0, 0, 0);
            }
            Kind::Bridge => {
                let victim = self.victim();
                self.push(at, kind, victim, 0, 0);
                self.push(later, Kind::Heal, 0, 0, 0);
            }
            Kind::Flap => {
                let times = 1 + self.below(20);
                self.push(at, kind, server, other, times);
            }
            Kind::Slow => {
                let kib = 1 + self.below(500);
                self.push(at, kind, server, other, kib);
                self.push(later, kind, server, other, 0);
            }
            Kind::WallJump => {
                let minutes = self.below(120);
                self.push(at, kind, server, minutes, 60);
            }
            Kind::ClientReset => {
                let client = self.below(self.settings.clients);
                self.push(at, kind, client, 0, 0);
            }
            Kind::Reset => self.push(at, kind, server, other, 0),
            Kind::CrashAt => {
                let (victim, steps) = (self.victim(), self.below(30));
                self.push(at, kind, victim, steps, 0);
            }
            Kind::CrashInStart => {
                let steps = self.below(16);
                self.push(at, kind, server, steps, 0);
            }
            Kind::ReadError => {
                let reads = 1 + self.below(4);
                self.push(at, kind, server, reads, 0);
            }
            Kind::MetaStale => {
                // Restart twice so that peers see later boots, then restore an earlier meta file.
                for step in 0..2 {
                    self.push(at + step * 400, Kind::Kill, server, 0, 0);
                    self.push(at + step * 400 + 20, Kind::Start, server, 0, 0);
                }
                self.push(at + 1000, kind, server, 0, 0);
            }
            Kind::Crawl => {
                let bytes = 20 + self.below(400);
                self.push(at, kind, server, other, bytes);
                self.push(later, kind, server, other, 0);
            }
            Kind::StalledReads | Kind::Swap => {
                self.push(at, kind, server, other, 0);
                if kind == Kind::Swap {
                    self.push(at + 1, Kind::Reset, server, other, 0);
                    (1..=self.settings.machines()).for_each(|n| {
                        self.push(at + 1, Kind::Reset, server, n, 0);
                        self.push(at + 1, Kind::Reset, other, n, 0);
                    });
                }
                self.push(later, Kind::Heal, 0, 0, 0);
            }
            _ => self.push(at, Kind::Heal, 0, 0, 0),
        }
    }
}
