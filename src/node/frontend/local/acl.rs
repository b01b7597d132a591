//! The `ACL` commands that change users, or use this node's log of denials or its randomness.

use raftkv_base::types::Instant;
use raftkv_commands::args::is;
use raftkv_commands::error::CommandError;
use raftkv_commands::{Outcome, SYNTAX, TABLE};
use raftkv_kv::commands::server::acl;
use raftkv_kv::state::user::User;
use raftkv_proto::args::Args;
use raftkv_proto::integer::parse_integer;
use raftkv_proto::reply::Reply;

use super::{Handlers, LATER, NodeCall};
use crate::auth::LoggedDenial;
use crate::clients::Login;

pub(crate) const HANDLERS: Handlers = &[
    ("acl|setuser", change_users),
    ("acl|deluser", change_users),
    ("acl|genpass", generate_password),
    ("acl|log", list_denials),
];

/// Logs a change of users, with its passwords hashed.
pub(crate) fn change_users(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let (origin, command) = (call.slot()?, TABLE.named(args)?);
    let author = call.client().user().to_owned();
    let (replica, file) = (&call.backend.replica, call.backend.config.auth.password);
    let change = acl::prepare(&TABLE, command, args, &author, replica.outline().users(), file)?;
    // An older node would drop such a rule at a later `+@all`.
    let mut rules =
        change.args().iter().skip(3).flat_map(|rule| rule.split(|byte| b"( )".contains(byte)));
    let grants_etcd =
        rules.any(|rule| User::is_etcd_grant(&String::from_utf8_lossy(rule).to_lowercase()));
    if let Some(error) =
        TABLE.find(b"etcd|txn").filter(|_| grants_etcd).and_then(|it| replica.not_yet(it, args))
    {
        return Err(error.into());
    }
    // The connection that sets the first password stays logged in.
    if change.args().get(2) == Some(author.as_bytes()) {
        call.client().login = Login::User(author.into());
    }
    call.backend.clients.join_batch(origin, true);
    // A trial run cannot replay a change of users, so the change gets a batch of its own.
    let gateway = &mut call.data.gateway;
    gateway.end_batch();
    gateway.push_write(call.now, origin, (change.spec, change.args()), &[], false);
    gateway.end_batch();
    LATER
}

/// The optional argument of `ACL GENPASS` and `ACL LOG`.
fn operand(args: Args<'_>) -> Outcome<Option<&[u8]>> {
    if args.len() > 3 { Err(SYNTAX) } else { Ok(args.get(2)) }
}

fn generate_password(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let Some(bits @ 1..=4096) = operand(args)?.map_or(Some(256), parse_integer) else {
        return Err("ERR ACL GENPASS argument must be a number of bits from 1 to 4096".into());
    };
    let mut random = [0; 512];
    match call.backend.auth.entropy.is_some_and(|fill| fill(&mut random)) {
        true => Ok(Reply::bulk(&hex::encode(random).as_bytes()[..(bits as usize).div_ceil(4)])),
        false => Err("ERR system randomness is unavailable".into()),
    }
}

fn list_denials(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let (denials, operand) = (&mut call.backend.auth.denials, operand(args)?);
    if operand.is_some_and(|arg| is(arg, "reset")) {
        denials.clear();
        return Ok(Reply::OK);
    }
    let count = operand.map_or(Some(10), parse_integer).ok_or(CommandError::NotAnInteger)?;
    let newest = denials.iter().take(count.max(0) as usize);
    Ok(Reply::Array(newest.map(|entry| describe(call.now, entry)).collect()))
}

fn describe(now: Instant, entry: &LoggedDenial) -> Reply {
    let text = |text: &str| Reply::bulk(text.as_bytes());
    let fields = [
        ("count", Reply::Integer(entry.count)),
        ("reason", text(entry.denial.reason)),
        ("context", text(entry.context)),
        ("object", text(&entry.denial.object)),
        ("username", text(&entry.user)),
        ("age-seconds", text(&format!("{:.3}", now.since(entry.at).as_secs_f64()))),
        ("client-info", text(&entry.client)),
    ];
    Reply::Map(fields.map(|(name, value)| (Reply::Word(name), value)).into())
}
