//! Replays a log without the commands and keys that make it panic, and reports what else changes.
//!
//! Only an offline tool does this, and the result starts a new lineage. The later entries were
//! written for a history that includes the dropped command, so three things need care:
//!
//! - **Scripts.** An outcome names the digest of the state in which it ran, and no later digest
//!   matches any more. Its recorded writes are applied anyway.
//! - **Sessions.** The dropped command uses up its number, so that the session's later commands run
//!   and its own copies do not.
//! - **Revisions.** The dropped command would have used an unknown number of them. Revisions
//!   therefore jump ahead, so that a later `WATCH`, condition or lease ID cannot match by accident.
//!   If it names a revision from after the dropped command, it fails and is reported. Only a node
//!   that has applied that command can have issued one. A session's ID is a revision too, so such a
//!   session is opened when it is first used.
//!
//! A key whose expiry panics is removed just before that entry, and counts as a dropped command.
//! So does one that cannot be loaded from the snapshot, before the first entry.

use std::collections::BTreeSet;

use raftkv_base::limits;
use raftkv_base::types::{Revision, SessionId, WallClock};
use raftkv_commands::args::is;
use raftkv_commands::logged::Logged;
use raftkv_commands::{Spec, TABLE, Target, Trait, logged};
use raftkv_proto::admin::decode_args;
use raftkv_proto::args::Args;
use raftkv_proto::batch::BatchCommand;
use raftkv_proto::frame::SessionMark;
use raftkv_proto::proxy::EXECUTED;
use raftkv_proto::reply::{Reply, escape_echo};

use super::acl;
use super::acl::User;
use super::dispatch::{Maintenance, Task, during};
use super::loader::Loader;
use super::machine::StateMachine;
use super::panic_site::{Site, Stage, spelled};
use super::state::scope::SESSION_OWNERS;
use super::state::scripts::Unchecked;
use super::state::sessions::Verdict;
use super::state::store::Store;
use super::state::uploads::Uploaded;

/// A line of the report names at most this many keys of one command.
const SHOWN_KEYS: usize = 8;
/// The same for the commands of one transaction or script.
const SHOWN_COMMANDS: usize = 50;

/// What dropping commands has changed. Each line describes one command, without its values.
#[derive(Default, Debug)]
pub struct Losses {
    /// The dropped keys and commands, each command with its whole transaction or script.
    pub dropped: Vec<String>,
    /// The later commands that failed, wholly or in part. Some would have failed anyway.
    pub failed: Vec<String>,
    /// The later commands that ran on a key of an earlier command in the report.
    pub affected: Vec<String>,
    /// The number of later scripts whose recorded writes were applied.
    pub scripts: usize,
}

/// Keys, and ranges of keys.
#[derive(Default, Debug)]
struct KeySet {
    keys: BTreeSet<Vec<u8>>,
    /// The first key of each range, and the key after its last. An empty end is unbounded.
    ranges: BTreeSet<(Vec<u8>, Vec<u8>)>,
}

impl KeySet {
    fn add(&mut self, target: Target<'_>) {
        match target {
            Target::Key(key) => self.keys.insert(key.to_vec()),
            Target::Range(start, end) => self.ranges.insert((start.to_vec(), end.to_vec())),
            Target::Prefix(prefix) => {
                let kept = prefix.iter().rposition(|byte| *byte < u8::MAX);
                let end = kept.map(|at| [&prefix[..at], &[prefix[at] + 1]].concat());
                self.ranges.insert((prefix.to_vec(), end.unwrap_or_default()))
            }
        };
    }

    fn extend(&mut self, other: KeySet) {
        self.keys.extend(other.keys);
        self.ranges.extend(other.ranges);
    }

    fn overlaps(&self, other: &KeySet) -> bool {
        // Two ranges overlap exactly if one contains the start of the other.
        let reaches = |one: &KeySet, other: &KeySet| {
            one.ranges.iter().any(|(start, end)| {
                let contains = |key: &Vec<u8>| key >= start && (end.is_empty() || key < end);
                other.keys.range(start.clone()..).next().is_some_and(contains)
                    || other.ranges.iter().any(|(first, _)| contains(first))
            })
        };
        !self.keys.is_disjoint(&other.keys) || reaches(self, other) || reaches(other, self)
    }
}

/// The state of one replay.
#[derive(Debug)]
pub struct Salvage<'a> {
    sites: &'a [Site],
    now: WallClock,
    /// The first and the last revision that were left out at the first dropped command.
    skipped: Option<[Revision; 2]>,
    opened: BTreeSet<SessionId>,
    /// The keys of the commands that the report lists, in any database.
    keys: KeySet,
    /// What has changed so far.
    pub losses: Losses,
}

impl<'a> Salvage<'a> {
    /// Prepares a replay without the commands at `sites`.
    pub fn new(sites: &'a [Site], now: WallClock) -> Salvage<'a> {
        let (opened, keys, losses) = Default::default();
        Salvage { sites, now, skipped: None, opened, keys, losses }
    }

    /// Prepares a replay that drops nothing.
    pub fn none() -> Salvage<'a> {
        Salvage::new(&[], WallClock(0))
    }

    /// Forgets an unfinished replay.
    pub fn restart(&mut self) {
        *self = Salvage::new(self.sites, self.now);
    }

    /// Drops the keys whose expiry makes the next entry panic.
    pub fn drop_keys(&mut self, machine: &mut StateMachine) {
        let index = machine.last_applied().next().0;
        for site in self.sites.iter().filter(|site| site.applied_index() == Some(index)) {
            self.drop_key_of(machine, site, &format!("entry {index}: the expiring"));
        }
    }

    fn load_sites(&self) -> impl Iterator<Item = &'a Site> + use<'a> {
        self.sites.iter().filter(|site| site.stage == Stage::Loading)
    }

    /// A loader that leaves out the values that make it panic. [`Salvage::drop_unloaded`] must follow.
    pub fn loader(&self) -> Loader {
        let mut loader = Loader::new();
        loader.emptied = self.load_sites().filter_map(|site| site.key.clone()).collect();
        loader
    }

    /// Drops the keys whose values that loader has left out.
    pub fn drop_unloaded(&mut self, machine: &mut StateMachine) {
        for mut site in self.load_sites().cloned() {
            resolve_page(machine, &mut site);
            during(Task::Load, || self.drop_key_of(machine, &site, "the snapshot's"));
        }
    }

    fn drop_key_of(&mut self, machine: &mut StateMachine, site: &Site, place: &str) {
        let Some((key, name)) = site.key.as_ref().zip(site.describe_key()) else { return };
        self.skipped.get_or_insert_with(|| jump(&mut machine.store, self.now));
        machine.store.drop_record(key);
        self.keys.add(Target::Key(machine.store.split(key).1));
        self.losses.dropped.push(format!("{place} {name}"));
    }

    /// Executes or drops the command at `position` of the entry that `machine` has begun.
    pub fn execute(
        &mut self,
        machine: &mut StateMachine,
        position: usize,
        command: BatchCommand<'_>,
    ) {
        let place = (machine.last_applied().0, position);
        let is_dropped = self.sites.iter().any(|site| {
            matches!(site.stage, Stage::Applying { index, position: Some(at), .. } if (index, at) == place)
        });
        if self.skipped.is_none() && !is_dropped {
            machine.execute(command);
            return;
        }
        let uploaded = machine.uploaded(command);
        let whole = uploaded.as_ref().map_or(command, Uploaded::command);
        let (names, keys) = describe(machine, command, whole);
        let (store, mark) = (&mut machine.store, logged::mark(whole));
        let skipped = *self.skipped.get_or_insert_with(|| jump(store, self.now));
        if let Some(SessionMark { session, .. }) = mark
            && let [first, last] = skipped
                .map(|it| if session.is_pooled() { SessionId::pooled(it) } else { SessionId(it.0) })
            && (first..=last).contains(&session)
            && self.opened.insert(session)
        {
            open_session(store, session, whole);
        }
        let line = || format!("entry {}, command {}: {names}", place.0, position + 1);
        if is_dropped {
            store.continues_chain = false;
            if let Some(mark) = mark
                && store.sessions.admit(mark, store.clock()) == Verdict::Next
            {
                store.sessions.keep(mark.session, &Reply::Nil);
            }
            self.losses.dropped.push(line());
            return self.keys.extend(keys);
        }
        let is_copy = mark.is_some_and(|mark| {
            store.sessions.contains(mark.session) && !store.sessions.is_new(mark, store.clock())
        });
        // It may have run in the original history, where the pop before it found an element.
        let is_unchained = !store.continues_chain
            && matches!(Logged::decode(whole), Logged::Scoped { scope, .. } if scope.is_chained);
        store.scripts.unchecked = Some(Unchecked::default());
        let mut reply = machine.execute(command);
        let Unchecked { scripts, writes } =
            machine.store.scripts.unchecked.take().unwrap_or_default();
        self.losses.scripts += scripts;
        let in_script = || {
            let cause = writes.into_iter().find_map(|(code, packed, mut reply)| {
                failure(BatchCommand { code, args: decode_args(&packed)? }, &mut reply)
            })?;
            Some(format!("in its script, {cause}"))
        };
        let unchained = || is_unchained.then(|| "the pop before it found no element".to_owned());
        match failure(logged::sent(whole), &mut reply).or_else(in_script).or_else(unchained) {
            _ if is_copy => {}
            Some(cause) => {
                self.losses.failed.push(format!("{}: {cause}", line()));
                self.keys.extend(keys);
            }
            None if self.keys.overlaps(&keys) => {
                self.losses.affected.push(line());
                self.keys.extend(keys);
            }
            None => {}
        }
    }
}

/// A copy of a state, on which to find the keys that will cause a panic when they expire.
pub fn scratch_copy(machine: &StateMachine) -> StateMachine {
    let mut copy = StateMachine::default();
    copy.store = machine.store.clone();
    copy
}

/// Moves the clock from one deadline to the next until everything has expired.
pub fn expire_everything(StateMachine { store, .. }: &mut StateMachine) {
    while let Some(deadline) = store.next_deadline() {
        store.advance_clock(deadline);
        if store.clock() < deadline {
            return;
        }
        during(Task::Maintain(Maintenance::Expiry), || store.expire_due(limits::EXPIRE_KEYS));
        store.free_slice();
    }
}

/// If the panic was on a page of a collection, attributes it to that collection's key.
pub fn resolve_page(machine: &StateMachine, site: &mut Site) {
    site.key = site.key.as_ref().and_then(|key| machine.store.owner_of(key)).map(<[u8]>::to_vec);
}

/// Removes the key of a panic outside the log, if it has one.
pub fn drop_key(machine: &mut StateMachine, site: &Site) {
    let task =
        if let Stage::Maintaining(work) = site.stage { Task::Maintain(work) } else { Task::Load };
    if let Some(key) = &site.key {
        during(task, || {
            machine.store.drop_record(key);
            machine.store.sweep_pages(usize::MAX);
        });
    }
}

/// Moves the revision past any that the old lineage has issued, as a restore does. Returns the
/// first and the last that it leaves out.
fn jump(store: &mut Store, now: WallClock) -> [Revision; 2] {
    let (old, by_clock) = (store.revision(), now.0 * limits::RESTORE_REVISIONS_A_MS);
    let new = if by_clock > old.0 { by_clock } else { old.0 + limits::RESTORE_REVISIONS };
    store.skip_to_revision(Revision(new));
    [old.next(), Revision(new)]
}

/// Opens a session for the user of `command`.
fn open_session(store: &mut Store, id: SessionId, mut command: BatchCommand<'_>) {
    store.sessions.open(id, None, store.clock());
    if let Logged::Resolved { inner, .. } = Logged::decode(command) {
        command = inner;
    }
    let user = match Logged::decode(command) {
        Logged::Scoped { user, .. } => user,
        _ => store.batch_user.name(),
    };
    if let Ok(Some(user)) = acl::logged_user(store, user).map(Option::<&_>::cloned) {
        store.set_internal(SESSION_OWNERS, &id.0.to_le_bytes(), Some(user.name.as_bytes()));
    }
}

/// The names and keys of a command, of those in its transaction and of its scripts' writes, as
/// text, and all those keys together with the watched ones. `whole` differs from `command` if that
/// runs an upload.
fn describe(
    machine: &StateMachine,
    command: BatchCommand<'_>,
    whole: BatchCommand<'_>,
) -> (String, KeySet) {
    let (mut parts, mut keys) = (Vec::new(), KeySet::default());
    let mut add = |spec: &'static Spec, args: Args<'_>| {
        if logged::is_exec(spec.code) {
            logged::visit_watched(args, |key, _| keys.add(Target::Key(machine.store.split(key).1)));
        }
        let mut part = spelled(if logged::is_exec(spec.code) { "multi" } else { spec.name });
        if matches!(spec.name, "flushdb" | "flushall" | "swapdb") {
            keys.add(Target::EVERYTHING);
        }
        let mut count = 0;
        TABLE.visit_targets(spec, args, &mut |target, _| {
            keys.add(target);
            count += 1;
            if count <= SHOWN_KEYS {
                let shown = |key| format!("\"{}\"", escape_echo(key, limits::ECHO_BYTES));
                part += &match target {
                    Target::Key(key) => format!(" {}", shown(key)),
                    Target::Range(start, end) => format!(" {}..{}", shown(start), shown(end)),
                    Target::Prefix(prefix) => format!(" {}*", shown(prefix)),
                };
            }
        });
        if count > SHOWN_KEYS {
            part += &format!(" and {} more keys", count - SHOWN_KEYS);
        }
        parts.push(part);
    };
    TABLE.visit_sent(whole, &mut add);
    for effects in machine.logged_effects(command) {
        effects.commands().for_each(|write| TABLE.visit_sent(write, &mut add));
    }
    if let more @ 1.. = parts.len().saturating_sub(SHOWN_COMMANDS) {
        parts.truncate(SHOWN_COMMANDS);
        parts.push(format!("and {more} more commands"));
    }
    (parts.join(", "), keys)
}

/// Why a command, or one in its transaction, has not done its work.
fn failure(command: BatchCommand<'_>, reply: &mut Reply) -> Option<String> {
    let of_one = |spec: &Spec, args: Args<'_>, reply: &Reply| match reply {
        // The rest of an error may quote a value, and a script's own error may begin with one.
        Reply::Error(text) => {
            let code = text.trim_start_matches(EXECUTED).split(' ').next().unwrap_or_default();
            Some(match code.bytes().all(|byte| byte.is_ascii_uppercase()) {
                true => format!("it gets the error {code:.20}"),
                false => "it gets an error".to_owned(),
            })
        }
        Reply::NilArray if logged::is_exec(spec.code) => Some("WATCH aborts it".to_owned()),
        // With the option GET, the reply does not show whether the condition holds.
        Reply::Nil | Reply::Bulk(_) if args.iter().skip(3).any(|arg| is(arg, "ifrev")) => {
            Some("its condition may not hold".to_owned())
        }
        Reply::Nil | Reply::Integer(..=0) if spec.name.starts_with("lease|") => {
            Some("its lease is unknown or has no keys".to_owned())
        }
        _ => None,
    };
    match reply {
        Reply::Array(replies) if logged::is_exec(command.code) => {
            logged::statements(command.args).zip(replies).find_map(|(it, reply)| failure(it, reply))
        }
        Reply::Array(parts) if command.code == logged::TXN && parts[0] == Reply::Integer(0) => {
            Some("its condition does not hold".to_owned())
        }
        _ => {
            let mut found = None;
            TABLE.visit_replies(command, reply, &mut |spec, args, reply| {
                found = found.take().or_else(|| of_one(spec, args, reply));
            });
            found
        }
    }
}

/// Takes the permission for the command `name` away from every user, as `ACL SETUSER` would. Users
/// are replicated, so this holds on every node of the new cluster, and inside transactions and
/// scripts. Returns the users that had the permission.
///
/// # Errors
/// No permission governs that command.
pub fn deny(machine: &mut StateMachine, name: &str) -> Result<Vec<String>, String> {
    let spec = TABLE.find(name.as_bytes()).filter(|spec| !spec.has(Trait::Unrestricted));
    let spec = spec.ok_or_else(|| format!("no permission governs {}", spelled(name)))?;
    if !machine.command_set().has_users() {
        return Err("this cluster's command set has no users".to_owned());
    }
    let permitted = machine.store.users().all().filter(|user| user.may_run_somewhere(spec));
    let users: Vec<User> = permitted.map(|user| User::clone(user)).collect();
    let names = users.iter().map(|user| user.name.to_string()).collect();
    let rule = format!("-{name}");
    for mut user in users {
        user.apply(&rule)?;
        user.selectors.iter_mut().try_for_each(|selector| selector.apply(&rule))?;
        machine.store.set_user(&user.name.clone(), Some(user));
    }
    Ok(names)
}
