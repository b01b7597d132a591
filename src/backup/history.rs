//! Replays a continuous backup: to a point in time, or to list the flushes in it.

use std::fs::File;
use std::io::Read as _;
use std::ops::ControlFlow::{self, Break, Continue};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use raftkv::kv::machine::{Flushed, StateMachine};
use raftkv::node::restore::{replay_commands, unix_ms_of};
use raftkv::proto::entry::Entry;
use raftkv::proto::snapshot::SnapshotHeader;
use raftkv::proto::snapshot_decoder::{SnapshotDecoder, SnapshotItem};
use raftkv::storage::archive::Archive;
use raftkv::types::{LogIndex, Revision};

use super::{WINDOW_BYTES, named, state};

/// The state to restore.
#[derive(Clone, Copy)]
pub enum Point {
    Latest,
    /// After the last entry with at most this Unix time in milliseconds.
    Until(u64),
    /// Before the command or transaction that would reach this revision.
    BeforeRevision(Revision),
}

/// A period in which any point can be restored.
pub struct Span {
    pub entries: [LogIndex; 2],
    pub unix_ms: [u64; 2],
    pub first_revision: Revision,
}

pub struct Flush {
    pub unix_ms: u64,
    /// The first revision of its command, script or transaction.
    pub revision: Revision,
    pub what: Flushed,
}

pub struct History {
    pub directory: PathBuf,
    archive: Archive,
    /// Of `archive.snapshots`, of which there is at least one.
    headers: Vec<SnapshotHeader>,
}

pub fn show_time(unix_ms: u64) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(unix_ms)).to_string()
}

fn read_header(path: &Path) -> Result<SnapshotHeader, String> {
    let mut start = Vec::new();
    File::open(path)
        .and_then(|file| file.take(WINDOW_BYTES as u64).read_to_end(&mut start))
        .map_err(|error| named(path, &error))?;
    match SnapshotDecoder::new().decode(&mut &start[..]) {
        Ok(Some(SnapshotItem::Header(header))) => Ok(header),
        Ok(_) => Err(named(path, &"the snapshot is truncated")),
        Err(error) => Err(named(path, &error)),
    }
}

impl History {
    /// The lineages in a backup directory, oldest first, or the one that `directory` itself has.
    pub fn find(directory: &Path) -> Result<Vec<History>, String> {
        if let Some(own) = History::open(directory)? {
            return Ok(vec![own]);
        }
        let mut found = Vec::new();
        for entry in std::fs::read_dir(directory).map_err(|error| named(directory, &error))? {
            let entry = entry.map_err(|error| named(directory, &error))?;
            if entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_hexdigit) {
                found.extend(History::open(&entry.path())?);
            }
        }
        found.sort_by_key(|history| history.headers[0].clock);
        match found.is_empty() {
            true => Err(named(directory, &"no snapshot of a continuous backup is there")),
            false => Ok(found),
        }
    }

    fn open(directory: &Path) -> Result<Option<History>, String> {
        let archive = Archive::open(directory).map_err(|error| error.to_string())?;
        let headers: Vec<_> = archive
            .snapshots
            .iter()
            .map(|(_, path)| read_header(path))
            .collect::<Result<_, _>>()?;
        Ok((!headers.is_empty()).then(|| History { directory: directory.into(), archive, headers }))
    }

    pub fn header(&self) -> &SnapshotHeader {
        &self.headers[0]
    }

    /// Oldest first. There is a gap between each two.
    pub fn spans(&self) -> Result<Vec<Span>, String> {
        let mut spans: Vec<Span> = Vec::new();
        for header in &self.headers {
            let (index, time) = (header.id.index, unix_ms_of(header, header.clock));
            if spans.last().is_some_and(|span| span.entries[1] >= index) {
                continue;
            }
            let last = self.archive.logs_after(index).last().map(|log| log.entries());
            let last =
                last.transpose().map_err(|error| error.to_string())?.and_then(|mut it| it.pop());
            let end =
                last.map_or((index, time), |last| (last.index, unix_ms_of(header, last.time)));
            let first_revision = header.revision;
            spans.push(Span { entries: [index, end.0], unix_ms: [time, end.1], first_revision });
        }
        Ok(spans)
    }

    /// The entries on both sides of a hole in the log that no later snapshot makes up for.
    pub fn final_gap(&self) -> Option<[LogIndex; 2]> {
        let reached = self.archive.reach(self.headers.last()?.id.index);
        let later = self.archive.logs.iter().find(|log| log.last > reached)?;
        Some([reached, later.first])
    }

    /// Loads a snapshot, and passes the entries after it to `apply` until that breaks. Returns
    /// whether it has.
    fn replay(
        &self,
        snapshot: usize,
        mut apply: impl FnMut(&mut StateMachine, &Entry) -> ControlFlow<()>,
    ) -> Result<(StateMachine, bool), String> {
        let mut machine = state::load(&self.archive.snapshots[snapshot].1)?;
        for log in self.archive.logs_after(machine.last_applied()) {
            for entry in log.entries().map_err(|error| error.to_string())? {
                if entry.index > machine.last_applied() && apply(&mut machine, &entry).is_break() {
                    return Ok((machine, true));
                }
                while machine.has_pending_frees() {
                    machine.free_slice();
                }
            }
        }
        Ok((machine, false))
    }

    /// Rebuilds the state at `point`. Fails unless the backup is complete up to there.
    pub fn state_at(&self, point: Point) -> Result<StateMachine, String> {
        let is_earlier = |header: &SnapshotHeader| match point {
            Point::Latest => true,
            Point::Until(ms) => unix_ms_of(header, header.clock) <= ms,
            Point::BeforeRevision(revision) => header.revision < revision,
        };
        let Some(snapshot) = self.headers.iter().rposition(is_earlier) else {
            return Err(self.not_covered("is before the oldest snapshot")?);
        };
        // An entry, and how many of its commands precede the revision; `None` if its expiries do not.
        let mut stop = None;
        let (machine, is_reached) = self.replay(snapshot, |machine, entry| {
            if matches!(point, Point::Until(ms) if machine.unix_ms(entry.time) > ms) {
                return Break(());
            }
            replay_commands(machine, entry, |machine, done| match point {
                Point::BeforeRevision(revision) if machine.store().revision() >= revision => {
                    stop = Some((entry.index, done.checked_sub(1)));
                    Break(())
                }
                _ => Continue(()),
            })
        })?;
        let (last, is_last_snapshot) = (machine.store(), snapshot + 1 == self.headers.len());
        let is_final = is_last_snapshot && self.final_gap().is_none();
        let is_complete = match point {
            Point::Latest => is_final,
            Point::Until(ms) => machine.unix_ms(last.clock()) == ms,
            Point::BeforeRevision(revision) => last.revision().next() == revision,
        };
        if !is_reached && !is_complete {
            let place = match is_final {
                true => "is after the backup's end, which is what a restore without a point gives",
                false => "is in or after a gap",
            };
            return Err(self.not_covered(place)?);
        }
        let Some((index, commands)) = stop else { return Ok(machine) };
        // That run went one command too far.
        drop(machine);
        let replayed = self.replay(snapshot, |machine, entry| match commands {
            None if entry.index == index => Break(()),
            _ => replay_commands(machine, entry, |_, done| match (entry.index, Some(done)) {
                at if at == (index, commands) => Break(()),
                _ => Continue(()),
            }),
        });
        Ok(replayed?.0)
    }

    fn not_covered(&self, place: &str) -> Result<String, String> {
        let mut text = format!("that point {place}; {} can restore:", self.directory.display());
        for Span { unix_ms: [from, to], first_revision, .. } in self.spans()? {
            let (from, to) = (show_time(from), show_time(to));
            text += &format!("\n  {from} (revision {first_revision}) to {to}");
        }
        Ok(text)
    }

    /// The flushes in the last `period` of the backup, oldest first.
    pub fn flushes(&self, period: Duration) -> Result<Vec<Flush>, String> {
        let end = self.spans()?.last().map_or(0, |span| span.unix_ms[1]);
        let since = end.saturating_sub(period.as_millis().try_into().unwrap_or(u64::MAX));
        let is_earlier = |header: &SnapshotHeader| unix_ms_of(header, header.clock) <= since;
        let (mut flushes, mut reached) = (Vec::new(), LogIndex::ZERO);
        for snapshot in self.headers.iter().rposition(is_earlier).unwrap_or(0)..self.headers.len() {
            if self.headers[snapshot].id.index <= reached {
                continue;
            }
            let (machine, _) = self.replay(snapshot, |machine, entry| {
                let mut before = Revision::ZERO;
                replay_commands(machine, entry, |machine, done| {
                    let (unix_ms, revision) = (machine.unix_ms(entry.time), before.next());
                    let what = machine.flush_after(before).filter(|_| done > 0 && unix_ms >= since);
                    flushes.extend(what.map(|what| Flush { unix_ms, revision, what }));
                    before = machine.store().revision();
                    Continue(())
                })
            })?;
            reached = machine.last_applied();
        }
        Ok(flushes)
    }
}
