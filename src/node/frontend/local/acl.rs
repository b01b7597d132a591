//! The `ACL` commands on the node that receives them.

use crate::kv::acl::{CATEGORIES, Context, User};
use crate::kv::commands::data::session;
use crate::kv::commands::server::acl;
use crate::kv::dispatch::{ConnectionCommand, Extension, ServerCommand};
use crate::kv::error::CommandError;
use crate::kv::state::scope::Scope;
use crate::kv::state::store::Store;
use crate::kv::table::TABLE;
use crate::limits;
use crate::node::auth::LoggedDenial;
use crate::node::backend::Backend;
use crate::node::clients::{Login, Origin};
use crate::node::effect::Effect;
use crate::node::frontend::Frontend;
use crate::node::frontend::pipeline::Call;
use crate::proto::args::Args;
use crate::proto::integer::parse_integer;
use crate::proto::reply::{Reply, escape_echo};
use crate::types::{ClientId, CommandSet, Instant};

pub fn is_change((command, args): Call<'_>) -> bool {
    command.extension() == Some(Extension::AclChange)
        || command.local() == Some(ConnectionCommand::Server(ServerCommand::ConfigSet))
            && args.iter().step_by(2).any(|name| name.eq_ignore_ascii_case(b"requirepass"))
}

/// Whether an `ACL` command that changes nothing reports on the users.
pub fn shows_users(args: Args<'_>) -> bool {
    let name = args.get(1).unwrap_or_default().to_ascii_lowercase();
    matches!(&name[..], b"users" | b"list" | b"getuser" | b"dryrun")
}

impl Frontend {
    pub(in crate::node::frontend) fn handle_acl_change(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        origin: Origin,
        (command, args): Call<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(client) = backend.clients.find(origin.client) else { return };
        let change = acl::prepare(
            &TABLE,
            command,
            args,
            client.user(),
            backend.replica.store().users(),
            backend.config.auth.password,
        );
        let needed = change.as_ref().map_or(CommandSet::THIRD, |it| acl::needed_set(it.args()));
        let refusal = match (change, backend.replica.requires(needed, command.name)) {
            (Err(problem), _) => error(problem),
            (_, Some(early)) => early.reply(),
            (Ok(change), None) => {
                // The connection that sets the first password stays logged in.
                if change.args().get(2) == Some(client.user().as_bytes()) {
                    client.login = Login::User(client.user().into());
                }
                client.writing += 1;
                backend.clients.note_write(origin);
                // Alone in its batch, because no trial may contain it.
                self.gateway.end_batch();
                self.gateway.push_write(now, origin, change.spec, change.args());
                self.gateway.end_batch();
                return;
            }
        };
        backend.clients.answer(origin, refusal, effects);
    }
}

fn error(text: impl Into<String>) -> Reply {
    Reply::Error(text.into().into())
}

fn list(items: impl IntoIterator<Item = impl AsRef<str>>) -> Reply {
    Reply::Array(items.into_iter().map(|item| Reply::bulk(item.as_ref().as_bytes())).collect())
}

fn map<const N: usize>(fields: [(&'static str, Reply); N]) -> Reply {
    Reply::Map(fields.map(|(name, value)| (Reply::Word(name), value)).into())
}

pub(super) fn inspect(backend: &mut Backend, now: Instant, id: ClientId, args: Args<'_>) -> Reply {
    let users = backend.replica.store().users();
    let effective = |user: &User| {
        let mut user = user.clone();
        if let Some(file) = backend.config.auth.password.filter(|_| user.uses_file) {
            user.has_no_password = false;
            user.passwords.insert(0, file);
        }
        user
    };
    match (&args.get(1).unwrap_or_default().to_ascii_lowercase()[..], args.get(2)) {
        (b"dryrun", _) => dry_run(backend.replica.store(), args),
        _ if args.len() > 3 => CommandError::Syntax.reply(),
        (b"whoami", _) => backend
            .clients
            .get(id)
            .map_or(Reply::Nil, |client| Reply::bulk(client.user().as_bytes())),
        (b"users", _) => list(users.all().map(|user| &user.name)),
        (b"list", _) => list(
            users.all().map(|user| format!("user {} {}", user.name, effective(user).describe())),
        ),
        (b"getuser", Some(name)) => {
            users.get(name).map_or(Reply::Nil, |user| describe(&effective(user)))
        }
        (b"cat", None) => list(CATEGORIES),
        (b"cat", Some(name)) => category(&escape_echo(name, limits::ECHO_BYTES)),
        (b"genpass", bits) => generate_password(backend, bits.map_or(Some(256), parse_integer)),
        (b"log", Some(arg)) if arg.eq_ignore_ascii_case(b"reset") => {
            backend.auth.denials.clear();
            Reply::OK
        }
        (b"log", count) => match count.map_or(Some(10), parse_integer) {
            Some(count) => Reply::Array(
                backend
                    .auth
                    .denials
                    .iter()
                    .take(count.max(0) as usize)
                    .map(|entry| log_entry(now, entry))
                    .collect(),
            ),
            None => CommandError::NotAnInteger.reply(),
        },
        _ => Reply::OK,
    }
}

fn describe(user: &User) -> Reply {
    let [commands, keys, channels] = user.permissions().map(|rules| Reply::Bulk(rules.into()));
    let selectors = user.selectors.iter().map(|selector| {
        let [commands, keys, channels] = selector.permissions().map(|it| Reply::Bulk(it.into()));
        map([("commands", commands), ("keys", keys), ("channels", channels)])
    });
    let passwords = list(user.passwords.iter().map(|hash| hash.to_hex()));
    map([
        ("flags", list(user.flags())),
        ("passwords", passwords),
        ("commands", commands),
        ("keys", keys),
        ("channels", channels),
        ("selectors", Reply::Array(selectors.collect())),
    ])
}

fn category(name: &str) -> Reply {
    let Some(name) = CATEGORIES.iter().find(|known| known.eq_ignore_ascii_case(name)) else {
        return error(format!("ERR Unknown category '{name}'"));
    };
    let all = TABLE.all().flat_map(|command| command.subcommands.iter().chain([command]));
    list(
        all.filter(|command| command.categories().any(|own| own[1..] == **name))
            .map(|command| command.name),
    )
}

fn generate_password(backend: &Backend, bits: Option<i64>) -> Reply {
    let Some(bits @ 1..=4096) = bits else {
        return error("ERR ACL GENPASS argument must be a number of bits from 1 to 4096");
    };
    let mut random = [0; 512];
    match backend.auth.entropy.is_some_and(|fill| fill(&mut random)) {
        true => Reply::bulk(&hex::encode(random).as_bytes()[..(bits as usize).div_ceil(4)]),
        false => error("ERR system randomness is unavailable"),
    }
}

fn log_entry(now: Instant, entry: &LoggedDenial) -> Reply {
    let text = |text: &str| Reply::bulk(text.as_bytes());
    map([
        ("count", Reply::Integer(entry.count)),
        ("reason", text(entry.denial.reason)),
        ("context", text(entry.context)),
        ("object", text(&entry.denial.object)),
        ("username", text(&entry.user)),
        ("age-seconds", text(&format!("{:.3}", now.since(entry.at).as_secs_f64()))),
        ("client-info", text(&entry.client)),
    ])
}

fn dry_run(store: &Store, args: Args<'_>) -> Reply {
    let missing = |what, at| {
        error(format!(
            "ERR {what} '{}' not found",
            escape_echo(args.get(at).unwrap_or_default(), limits::ECHO_BYTES)
        ))
    };
    let Some(user) = args.get(2).and_then(|name| store.users().get(name)) else {
        return missing("User", 2);
    };
    let call = session::parse_do(args.skip(3)).map_or(args.skip(3), |(_, inner)| inner);
    let Ok(command) = TABLE.named(call) else {
        return missing("Command", args.len() - call.len());
    };
    if !command.takes(call.len()) {
        return CommandError::WrongArity(command.name).reply();
    }
    let verdict =
        Context { table: &TABLE, store, scope: Scope::default() }.check(user, command, call);
    let Err(denial) = verdict.and_then(|()| user.check_session_use(&TABLE, command)) else {
        return Reply::OK;
    };
    let verb = if denial.reason == "command" { "run" } else { "access" };
    Reply::Bulk(
        format!("This user has no permissions to {verb} the '{}' {}", denial.object, denial.reason)
            .into(),
    )
}
