//! CLIENT subcommands that inspect or control this node's connections.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use bytes::Bytes;

use crate::kv::commands::server::clients;
use crate::kv::commands::server::clients::{ClientCommand, ClientKind, Kill, List, ReplyMode};
use crate::kv::dispatch::args::is;
use crate::kv::error::CommandError;
use crate::limits;
use crate::node::backend::Backend;
use crate::node::clients::Client;
use crate::node::clients::Clients;
use crate::node::effect::Effect;
use crate::node::frontend::Frontend;
use crate::node::replies::SILENCE;
use crate::proto::args::Args;
use crate::proto::integer::parse_integer;
use crate::proto::reply::{Protocol, Reply, escape_echo};
use crate::types::{ClientId, Instant};

impl Frontend {
    /// Executes a command whose arguments are already validated.
    pub(super) fn client_admin_command(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        command: ClientCommand,
        args: Args<'_>,
        effects: &mut Vec<Effect>,
    ) -> Reply {
        use ClientCommand as C;
        let answered = match command {
            C::List => clients::list(args).map(|list| client_list(backend, now, &list)),
            C::Kill => clients::kill(args)
                .and_then(|kill| kill_clients(backend, now, id, &kill, args, effects)),
            C::Pause => clients::pause(args).map(|(ms, paused)| {
                self.holding.pause(now, ms, paused);
                Reply::OK
            }),
            C::Unpause => {
                self.unpause(backend);
                Ok(Reply::OK)
            }
            C::Reply => {
                clients::reply_mode(args).map(|mode| set_reply_mode(&mut backend.clients, id, mode))
            }
            C::Unblock => clients::unblock(args).map(|(number, is_error)| {
                Reply::Integer(self.unblock(backend, number, is_error, effects).into())
            }),
            C::Nothing => Ok(Reply::OK),
            C::GetRedir => Ok(Reply::Integer(backend.subscriptions.trackers().redirection(id))),
            C::TrackingInfo => {
                Ok(backend.subscriptions.trackers().tracking_info(&backend.clients, id))
            }
            C::Capa => {
                if let Some(client) = backend.clients.find(id) {
                    client.takes_redirects |= clients::redirects(args);
                }
                Ok(Reply::OK)
            }
        };
        answered.unwrap_or_else(|error| error.reply())
    }
}

/// Charges the work of scanning all connections.
pub(in crate::node::frontend) fn charge_client_scan(backend: &Backend) {
    backend.replica.store().work().add(backend.clients.len() * limits::PASSED_WORK);
}

/// `CLIENT LIST`, in the order of arrival.
fn client_list(backend: &Backend, now: Instant, list: &List) -> Reply {
    charge_client_scan(backend);
    let wanted: BTreeSet<u64> = match list {
        List::Ids(ids) => ids.iter().copied().collect(),
        _ => BTreeSet::new(),
    };
    let is_listed = |(id, client): &(ClientId, &Client)| match list {
        List::All => true,
        List::Kind(kind) => *kind == kind_of(backend, *id),
        List::Ids(_) => wanted.contains(&client.info.id),
    };
    let there = backend.clients.iter_with_ids().filter(|(_, client)| !client.is_cut_off());
    let mut clients: Vec<(ClientId, &Client)> = there.filter(is_listed).collect();
    clients.sort_by_key(|(_, client)| client.info.id);
    let line = |(id, client): &(ClientId, &Client)| client_line(backend, *id, client, now);
    let lines: String = clients.iter().map(line).collect();
    Reply::Text(Bytes::from(lines))
}

/// `CLIENT INFO`: the caller's own line.
pub(super) fn client_info(backend: &Backend, now: Instant, id: ClientId) -> Reply {
    let own = backend.clients.get(id);
    let line = own.map(|client| client_line(backend, id, client, now)).unwrap_or_default();
    Reply::Text(Bytes::from(line))
}

/// The client's type, as Redis defines it.
fn kind_of(backend: &Backend, id: ClientId) -> ClientKind {
    match backend.subscriptions.subscribers().count(id)
        + backend.subscriptions.audience(true).count(id)
    {
        0 => ClientKind::Normal,
        _ => ClientKind::PubSub,
    }
}

/// One line of `CLIENT LIST`: Redis's fields, in Redis's order. Those about its buffers are 0,
/// because client libraries fail without them.
pub(in crate::node::frontend) fn client_line(
    backend: &Backend,
    id: ClientId,
    client: &Client,
    now: Instant,
) -> String {
    let queued = client.block.queued();
    let multi = queued.map_or(-1, |count| i64::try_from(count).expect("a count in memory"));
    let listeners = &backend.subscriptions;
    let (channels, patterns) = listeners.subscribers().counts(id);
    let (database, user) = (client.database, client.user().replace(' ', "-"));
    let watched = client.block.watched.len();
    let shards = listeners.audience(true).count(id);
    let mut flags = String::new();
    let letters = [
        ('O', listeners.monitors().has(id)),
        ('P', kind_of(backend, id) == ClientKind::PubSub),
        ('x', queued.is_some()),
        ('b', client.is_held),
        ('t', listeners.trackers().has(id)),
        ('R', listeners.trackers().is_redirect_broken(&backend.clients, id)),
        ('B', listeners.trackers().broadcasts(id)),
    ];
    flags.extend(letters.iter().filter(|(_, is_so)| *is_so).map(|(letter, _)| letter));
    if flags.is_empty() {
        flags.push('N');
    }
    format!(
        "id={} addr={} laddr={} fd=-1 name={} age={} idle={} flags={flags} db={database} \
             sub={channels} psub={patterns} ssub={shards} multi={multi} watch={watched} qbuf=0 \
             qbuf-free=0 argv-mem=0 multi-mem=0 rbs=0 rbp=0 obl=0 oll=0 omem=0 tot-mem=0 events=r \
             cmd={} user={user} redir={} \
             resp={} lib-name={} lib-ver={}\n",
        client.info.id,
        client.info.address,
        client.info.local_address,
        client.profile.name,
        now.since(client.profile.since).as_secs(),
        now.since(client.profile.active).as_secs(),
        client.profile.last_command,
        listeners.trackers().redirection(id),
        version_number(client.protocol),
        client.profile.library_name,
        client.profile.library_version,
    )
}

/// `CLIENT KILL`: disconnects the matching clients without answering their pending commands. The
/// caller gets its reply before it is closed.
fn kill_clients(
    backend: &mut Backend,
    now: Instant,
    own: ClientId,
    kill: &Kill<'_>,
    args: Args<'_>,
    effects: &mut Vec<Effect>,
) -> Result<Reply, CommandError> {
    let (address, local) = (kill.address.map(shown), kill.local_address.map(shown));
    // The released `Kill` has no fields for these two.
    let filter = |name: &str| {
        let filters = args.iter().zip(args.iter().skip(1)).step_by(2);
        filters.filter(|(filter, _)| is(filter, name)).last().map(|(_, value)| value)
    };
    let (user, min_age_s) = (filter("user"), filter("maxage").and_then(parse_integer).unwrap_or(0));
    if let Some(user) = user.filter(|user| backend.replica.store().users().get(user).is_none()) {
        return Err(CommandError::NoSuchUser(escape_echo(user, limits::ECHO_BYTES)));
    }
    let is_selected = |(id, client): &(ClientId, &Client)| {
        (kill.includes_self || *id != own)
            && !client.is_cut_off()
            && now.since(client.profile.since).as_secs() >= min_age_s as u64
            && user.is_none_or(|user| user == client.user().as_bytes())
            && kill.kind.is_none_or(|kind| kind == kind_of(backend, *id))
            && address.is_none_or(|address| address == Some(client.info.address))
            && local.is_none_or(|address| address == Some(client.info.local_address))
    };
    // Avoid a scan: thousands of clients may be killed by ID, one command each.
    let named = |number| {
        let id = backend.clients.find_by_number(number)?;
        Some((id, backend.clients.get(id)?))
    };
    let selected: Vec<ClientId> = match kill.id {
        Some(number) => named(number).filter(is_selected).map(|(id, _)| id).into_iter().collect(),
        None => {
            charge_client_scan(backend);
            backend.clients.iter_with_ids().filter(is_selected).map(|(id, _)| id).collect()
        }
    };
    for id in &selected {
        match *id == own {
            true => backend.clients.close(*id, effects),
            false => backend.clients.cut_off(*id, effects),
        }
    }
    match (kill.is_old_form, selected.len()) {
        (true, 0) => Err(CommandError::NoSuchClient),
        (true, _) => Ok(Reply::OK),
        (false, count) => Ok(Reply::count(count)),
    }
}

fn set_reply_mode(clients: &mut Clients, id: ClientId, mode: ReplyMode) -> Reply {
    let Some(client) = clients.find(id) else {
        return SILENCE;
    };
    match mode {
        ReplyMode::On => {
            client.enable_replies();
            Reply::OK
        }
        ReplyMode::Off => {
            client.is_silent = true;
            SILENCE
        }
        ReplyMode::Skip => {
            client.skips_next = !client.is_silent;
            SILENCE
        }
    }
}

/// Parses an address only if it is spelled as CLIENT LIST shows it.
fn shown(bytes: &[u8]) -> Option<SocketAddr> {
    let text = std::str::from_utf8(bytes).ok()?;
    text.parse().ok().filter(|address: &SocketAddr| address.to_string() == text)
}

/// 2 or 3.
pub fn version_number(protocol: Protocol) -> i64 {
    match protocol {
        Protocol::Resp2 => 2,
        Protocol::Resp3 => 3,
    }
}
