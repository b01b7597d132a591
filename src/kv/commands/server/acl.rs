//! The `ACL` commands. A node hashes the passwords of a change and logs it as `acl|apply`.

use raftkv_base::limits;
use raftkv_commands::data::session;
use raftkv_commands::logged::Owned;
use raftkv_commands::{Scope, Table, unsupported};
use raftkv_config::PasswordHash;
use raftkv_proto::batch::ACL_CODE;
use raftkv_proto::reply::escape_echo;

use crate::acl::{CATEGORIES, Context, DEFAULT, Denial, NO_FILE, User, Users};
use crate::dispatch::prelude::*;
use crate::state::store::Store;

const USERS: usize = 10_000;
const USER_BYTES: usize = 64 * 1024;

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::local("acl|getuser", get_user),
    Handler::local("acl|list", list_users),
    Handler::local("acl|users", list_names),
    Handler::local("acl|dryrun", dry_run),
    Handler::local("acl|save", do_nothing),
    Handler::local("acl|whoami", |call, _| Ok(Reply::bulk(call.user.as_bytes()))),
    Handler::local("acl|cat", list_categories),
    Handler::data("acl|apply", apply),
];

fn strings(items: impl IntoIterator<Item = impl AsRef<str>>) -> Reply {
    Reply::Array(items.into_iter().map(|item| Reply::bulk(item.as_ref().as_bytes())).collect())
}

/// A user as this node sees it: with the password from `auth.password_file`, if that applies.
fn with_file_password(call: &LocalCall<'_>, user: &User) -> User {
    let mut user = user.clone();
    if let Some(file) = call.config.auth.password.filter(|_| user.uses_file) {
        user.has_no_password = false;
        user.passwords.insert(0, file);
    }
    user
}

fn list_names(call: &mut LocalCall<'_>, _: Args<'_>) -> Outcome {
    Ok(strings(call.store.users().all().map(|user| &user.name)))
}

fn list_users(call: &mut LocalCall<'_>, _: Args<'_>) -> Outcome {
    let line =
        |user: &User| format!("user {} {}", user.name, with_file_password(call, user).describe());
    Ok(strings(call.store.users().all().map(|user| line(user))))
}

fn get_user(call: &mut LocalCall<'_>, args: Args<'_>) -> Outcome {
    let Some(user) = call.store.users().get(args.get(2).unwrap_or_default()) else {
        return Ok(Reply::Nil);
    };
    let user = with_file_password(call, user);
    // Libraries read the fields by position, so the databases come last, and only if they matter.
    let map = |rules: &User, mut fields: Vec<(&'static str, Reply)>| {
        let rule = rules.database_rule().map_or("alldbs".into(), |it| it.replace("resetdbs", ""));
        fields.extend(user.lists_databases().then(|| ("databases", Reply::Bulk(rule.into()))));
        Reply::Map(fields.into_iter().map(|(name, value)| (Reply::Word(name), value)).collect())
    };
    let [commands, keys, channels] = user.permissions().map(|rules| Reply::Bulk(rules.into()));
    let selectors = user.selectors.iter().map(|selector| {
        let [commands, keys, channels] = selector.permissions().map(|it| Reply::Bulk(it.into()));
        map(selector, vec![("commands", commands), ("keys", keys), ("channels", channels)])
    });
    Ok(map(
        &user,
        vec![
            ("flags", strings(user.flags())),
            ("passwords", strings(user.passwords.iter().map(|hash| hash.to_hex()))),
            ("commands", commands),
            ("keys", keys),
            ("channels", channels),
            ("selectors", Reply::Array(selectors.collect())),
        ],
    ))
}

fn list_categories(_: &mut LocalCall<'_>, args: Args<'_>) -> Outcome {
    let name = match args.get(2) {
        _ if args.len() > 3 => return Err(SYNTAX),
        None => return Ok(strings(CATEGORIES)),
        Some(name) => escape_echo(name, limits::ECHO_BYTES),
    };
    let known = CATEGORIES.iter().find(|known| known.eq_ignore_ascii_case(&name));
    let name = known.ok_or_else(|| format!("ERR Unknown category '{name}'"))?;
    let all = TABLE.all().flat_map(|command| command.subcommands.iter().chain([command]));
    let members = all.filter(|command| command.categories().any(|own| own[1..] == **name));
    Ok(strings(members.map(|command| command.name)))
}

fn dry_run(call: &mut LocalCall<'_>, args: Args<'_>) -> Outcome {
    let (table, store) = (&TABLE, call.store);
    let scope = Scope { database: call.connection.database, ..Scope::default() };
    let missing = |what, at| {
        let name = escape_echo(args.get(at).unwrap_or_default(), limits::ECHO_BYTES);
        format!("ERR {what} '{name}' not found")
    };
    let user = args.get(2).and_then(|name| store.users().get(name));
    let user = user.ok_or_else(|| missing("User", 2))?;
    let tried = session::parse_do(args.skip(3)).map_or(args.skip(3), |(_, inner)| inner);
    let command = table.named(tried).map_err(|_| missing("Command", args.len() - tried.len()))?;
    if !command.takes(tried.len()) {
        return Err(CommandError::WrongArity(command.name).into());
    }
    let verdict = Context { table, store, scope }.check(user, command, tried);
    let Err(Denial { reason, object }) =
        verdict.and_then(|()| user.check_on_arrival(table, command))
    else {
        return Ok(Reply::OK);
    };
    let verb = if reason == "command" { "run" } else { "access" };
    let text = match reason {
        "database" => {
            let object = object.split('|').next().unwrap_or_default();
            format!("User {} has no permissions to access database {object}", user.name)
        }
        _ => format!("This user has no permissions to {verb} the '{object}' {reason}"),
    };
    Ok(Reply::Bulk(text.into()))
}

fn rule_error(rule: &str, problem: &str) -> String {
    format!("ERR Error in ACL SETUSER modifier '{rule:.128}': {problem}")
}

/// Converts `ACL SETUSER`, `ACL DELUSER` or `CONFIG SET requirepass` to its logged form: the
/// command's name, its author, and the user with its rules or the users to delete.
pub fn prepare(
    table: &Table,
    command: &Spec,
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
            let mut rules = args.iter().skip(3);
            while let Some(rule) = rules.next() {
                let rule = match rule {
                    [b'(', ..] => text(&join_selector(rule, &mut rules)?)?,
                    [b'>', password @ ..] => hashed('#', password),
                    [b'<', password @ ..] => hashed('!', password),
                    _ => text(rule)?,
                };
                check_rule(table, &rule).map_err(|problem| rule_error(&rule, problem))?;
                if let Some(file) =
                    file.as_deref().filter(|file| rule.strip_prefix('!') == Some(file))
                {
                    words.extend([NO_FILE.to_owned(), format!("#{file}")]);
                }
                words.push(rule);
            }
        }
    }
    let change = Owned::new(table.known(ACL_CODE), words);
    match change.args().encoded().len() <= USER_BYTES {
        true => Ok(change),
        false => Err("ERR the change exceeds 64 KiB".to_owned()),
    }
}

/// Joins the arguments of a selector, which a shell may have split at its spaces.
fn join_selector<'a>(
    first: &[u8],
    rest: &mut impl Iterator<Item = &'a [u8]>,
) -> Result<Vec<u8>, String> {
    let mut selector = first.to_vec();
    while !selector.ends_with(b")") {
        let start = escape_echo(first, limits::ECHO_BYTES);
        let unmatched =
            || format!("ERR Unmatched parenthesis in acl selector starting at '{start}'.");
        selector.push(b' ');
        selector.extend(rest.next().ok_or_else(unmatched)?);
    }
    // Checking a selector takes quadratic time in the number of its rules.
    if selector.len() > USER_BYTES {
        return Err("ERR the change exceeds 64 KiB".to_owned());
    }
    Ok(selector)
}

/// Names are checked before logging, because applying must not depend on a build's command table.
fn check_rule(table: &Table, rule: &str) -> Result<(), &'static str> {
    if let Some(mut rules) = User::selector_rules(rule) {
        User::default().apply(rule)?;
        return rules.try_for_each(|rule| check_rule(table, rule));
    }
    // Whether the command has subcommands, or `None` if it is unknown.
    let is_container = |name: &str| match table.find(name.as_bytes()) {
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

fn apply(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let words: Vec<&str> = args.iter().filter_map(|word| str::from_utf8(word).ok()).collect();
    let [name, author, operands @ ..] = &words[..] else { return Err(CommandError::Syntax.into()) };
    let command = TABLE.find(name.as_bytes()).ok_or(CommandError::Syntax)?;
    let store = call.store_mut();
    if !store
        .users()
        .get(author.as_bytes())
        .is_some_and(|author| author.is_enabled && author.may_run_somewhere(command))
    {
        return Err(Denial { reason: "command", object: command.name.to_owned() }.into());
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
        _ => return Err(CommandError::Syntax.into()),
    };
    Ok(result?)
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
