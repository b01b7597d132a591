//! The `ACL` commands. A node hashes the passwords of a change and logs it as `acl|apply`.

use crate::config::PasswordHash;
use crate::kv::acl::{CATEGORIES, DEFAULT, Denial, NO_FILE, User, Users};
use crate::kv::commands::data::scoped::Owned;
use crate::kv::commands::{
    Command, Extension, Flags, Group, Handler, ROW, Spec, WriteContext, commands_of, introspection,
};
use crate::kv::error::CommandError;
use crate::kv::state::store::Store;
use crate::kv::unsupported;
use crate::proto::args::Args;
use crate::proto::batch::ACL_CODE;
use crate::proto::reply::Reply;

const USERS: usize = 10_000;
const USER_BYTES: usize = 64 * 1024;

pub(in crate::kv) const COMMANDS: &[Spec] = &[Command {
    name: "acl",
    arity: -2,
    group: Group::Server,
    since: "6.0.0",
    summary: "A container for access control commands",
    complexity: "Depends on subcommand.",
    subcommands: commands_of!(SUBCOMMANDS),
    ..ROW
}
.spec()
.subcommands(SUBCOMMANDS)];

const fn admin(name: &'static str, arity: i32) -> Spec {
    Spec::local(name, arity, Extension::Acl).with(Flags::ADMIN)
}

const SUBCOMMANDS: &[Spec] = &[
    Spec::local("acl|setuser", -3, Extension::AclChange)
        .with(Flags::ADMIN)
        .doc("username [rule ...]", "Create or change a user on all nodes", "`OK`")
        .differs("Replicated. Not allowed in a transaction. Selectors are not supported."),
    Spec::local("acl|deluser", -3, Extension::AclChange)
        .with(Flags::ADMIN)
        .doc(
            "username [username ...]",
            "Delete users and close their connections",
            "The number deleted.",
        )
        .differs("Replicated. Not allowed in a transaction."),
    admin("acl|getuser", 3).doc("username", "Get a user's rules", "A map, or nil."),
    admin("acl|list", 2).doc("", "List the users with their rules", "An array of lines."),
    admin("acl|users", 2).doc("", "List the user names", "An array of names."),
    admin("acl|log", -2).doc(
        "[count | RESET]",
        "List this node's recent denials",
        "An array of maps.",
    ),
    admin("acl|dryrun", -4).doc(
        "username command [arg ...]",
        "Check whether a user may run a command",
        "`OK`, or the reason.",
    ),
    admin("acl|save", 2).doc("", "Do nothing: every change is already durable", "`OK`"),
    Spec::local("acl|whoami", 2, Extension::Acl).doc("", "Get this connection's user", "The name."),
    Spec::local("acl|cat", -2, Extension::Acl).doc(
        "[category]",
        "List the categories, or the commands of one",
        "An array of names.",
    ),
    Spec::local("acl|genpass", -2, Extension::Acl).doc(
        "[bits]",
        "Generate a random password",
        "Hexadecimal digits.",
    ),
];

pub(in crate::kv) const INTERNAL: &[Spec] =
    &[Spec::data("acl|apply", ACL_CODE, -3, Handler::Write { check: |_| Ok(()), apply })];

fn rule_error(rule: &str, problem: &str) -> String {
    format!("ERR Error in ACL SETUSER modifier '{rule:.128}': {problem}")
}

/// Converts `ACL SETUSER`, `ACL DELUSER` or `CONFIG SET requirepass` to its logged form: the
/// command's name, its author, and the user with its rules or the users to delete.
pub fn prepare(
    command: &Command,
    args: Args<'_>,
    author: &str,
    users: &Users,
    file: Option<PasswordHash>,
) -> Result<Owned, String> {
    let text = |word: &[u8]| {
        String::from_utf8(word.to_vec())
            .map_err(|_| "ERR user names and rules must be UTF-8".to_owned())
    };
    let hashed = |prefix, password| format!("{prefix}{}", PasswordHash::of(password).to_hex());
    let mut words = vec![command.name.to_owned(), author.to_owned()];
    match (command.name, args.get(3).unwrap_or_default()) {
        ("config|set", _) if args.len() != 4 => {
            return Err("ERR requirepass is replicated and must be set alone".to_owned());
        }
        ("config|set", b"") => words.extend([DEFAULT, "nopass"].map(str::to_owned)),
        ("config|set", password) => {
            words.extend([DEFAULT.to_owned(), "resetpass".to_owned(), hashed('#', password)])
        }
        ("acl|deluser", _) => words.extend(args.iter().skip(2).filter_map(|name| text(name).ok())),
        _ => {
            let name = text(args.get(2).unwrap_or_default())?;
            if !(1..=256).contains(&name.len())
                || name.contains(|c: char| c.is_whitespace() || c.is_control())
            {
                return Err("ERR Usernames can't contain spaces or null characters, and have 1 to 256 bytes".to_owned());
            }
            let uses_file = users.get(name.as_bytes()).is_some_and(|user| user.uses_file);
            let file = file.filter(|_| uses_file).map(PasswordHash::to_hex);
            words.push(name);
            for rule in args.iter().skip(3) {
                let rule = match rule {
                    [b'>', password @ ..] => hashed('#', password),
                    [b'<', password @ ..] => hashed('!', password),
                    _ => text(rule)?,
                };
                check_rule(&rule).map_err(|problem| rule_error(&rule, problem))?;
                if let Some(file) =
                    file.as_deref().filter(|file| rule.strip_prefix('!') == Some(file))
                {
                    words.extend([NO_FILE.to_owned(), format!("#{file}")]);
                }
                words.push(rule);
            }
        }
    }
    let change = Owned::new(&INTERNAL[0].command, words);
    match change.args().encoded().len() <= USER_BYTES {
        true => Ok(change),
        false => Err("ERR the change exceeds 64 KiB".to_owned()),
    }
}

/// Names are checked before the log, because applying must not depend on a build's command table.
fn check_rule(rule: &str) -> Result<(), &'static str> {
    // Whether it has subcommands; `None` if there is no such command.
    let is_container = |name: &str| match introspection::find(name.as_bytes()) {
        Some(command) => Some(!command.subcommands.is_empty()),
        None => unsupported::names().any(|known| known == name).then_some(name == "module"),
    };
    let is_known = |name: &str| match (name.strip_prefix('@'), name.split_once('|')) {
        (Some(category), _) => category == "all" || CATEGORIES.contains(&category),
        (_, Some((parent, first_arg))) if is_container(parent) == Some(false) => {
            rule.starts_with('+') && !first_arg.is_empty() && !first_arg.contains('|')
        }
        (_, Some((parent, "help"))) => is_container(parent).is_some(),
        _ => is_container(name).is_some(),
    };
    match rule.to_ascii_lowercase().strip_prefix(['+', '-']) {
        Some(name) if !is_known(name) => Err("Unknown command or category name in ACL"),
        _ if rule.starts_with('!') && PasswordHash::from_hex(&rule[1..]).is_some() => Ok(()),
        _ => User::default().apply(rule),
    }
}

fn apply(context: &mut WriteContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let words: Vec<&str> = args.iter().filter_map(|word| str::from_utf8(word).ok()).collect();
    let [name, author, operands @ ..] = &words[..] else { return Err(CommandError::Syntax) };
    let command = introspection::find(name.as_bytes()).ok_or(CommandError::Syntax)?;
    let store = &mut *context.store;
    if !store
        .users()
        .get(author.as_bytes())
        .is_some_and(|author| author.is_enabled && author.may_run(command, None))
    {
        return Ok(Denial { reason: "command", object: command.name.to_owned() }.reply());
    }
    let result = match (*name, operands) {
        ("acl|deluser", names) if names.contains(&DEFAULT) => {
            Err("ERR The 'default' user cannot be removed".to_owned())
        }
        ("acl|deluser", names) => {
            let before = store.users().count();
            names.iter().for_each(|name| store.set_user(name, None));
            Ok(Reply::count(before - store.users().count()))
        }
        (_, [name, rules @ ..]) => set_user(store, name, rules),
        _ => return Err(CommandError::Syntax),
    };
    Ok(result.unwrap_or_else(|error| Reply::Error(error.into())))
}

fn set_user(store: &mut Store, name: &str, rules: &[&str]) -> Result<Reply, String> {
    let mut user = match store.users().get(name.as_bytes()) {
        Some(user) => User::clone(user),
        None if store.users().count() < USERS => User::default(),
        None => return Err(format!("ERR a cluster has at most {USERS} users")),
    };
    rules
        .iter()
        .try_for_each(|rule| user.apply(rule).map_err(|problem| rule_error(rule, problem)))?;
    if user.encode().len() > USER_BYTES {
        return Err("ERR a user's rules exceed 64 KiB".to_owned());
    }
    store.set_user(name, Some(user));
    Ok(Reply::OK)
}
