//! A user and the rules of `ACL SETUSER`. Passwords arrive here already hashed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock, OnceLock};

use raftkv_commands::CODE_LIMIT;
use raftkv_commands::server::acl::DEFAULT;
use raftkv_config::{PasswordHash, Settings};

/// The user of `auth.recovery_password_file`. Other names have no space, so none can clash.
pub const RECOVERY: &str = "local recovery";
/// The internal rule by which the default user stops accepting `auth.password_file`.
pub(crate) const NO_FILE: &str = "nofile";
pub(crate) const CATEGORIES: [&str; 21] = [
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
];

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct KeyPattern {
    pub(crate) reads: bool,
    pub(crate) writes: bool,
    pub(crate) glob: String,
}

impl KeyPattern {
    /// What its keys start with, if it has the form `literal*`.
    pub(crate) fn prefix(&self) -> Option<&[u8]> {
        let literal = self.glob.strip_suffix('*');
        literal.filter(|literal| !literal.contains(['*', '?', '[', '\\'])).map(str::as_bytes)
    }
}

/// What a user's rules come to; see `acl/summary.rs`.
#[derive(Debug)]
pub(crate) struct Summary {
    pub(crate) is_unrestricted: bool,
    /// A bit for the code of each command that it may run on the keys with these prefixes.
    pub(crate) commands: [u64; CODE_LIMIT / 64],
    pub(crate) prefixes: Vec<Box<[u8]>>,
}

/// A copy of a user is made to be changed, so it starts without a summary.
#[derive(Debug, Default)]
pub(crate) struct LazySummary(pub(crate) OnceLock<Box<Summary>>);

impl Clone for LazySummary {
    fn clone(&self) -> LazySummary {
        LazySummary::default()
    }
}

impl PartialEq for LazySummary {
    fn eq(&self, _: &LazySummary) -> bool {
        true
    }
}

#[derive(Debug, Default, Clone, PartialEq)]
pub struct User {
    pub name: Arc<str>,
    pub is_enabled: bool,
    pub(crate) has_no_password: bool,
    /// The node's `auth.password_file` counts as a password.
    pub uses_file: bool,
    pub passwords: Vec<PasswordHash>,
    /// The last matching `+` or `-` rule decides, or else `has_all_commands`.
    pub(crate) commands: Vec<String>,
    pub(crate) has_all_commands: bool,
    pub(crate) keys: Vec<KeyPattern>,
    pub(crate) channels: Vec<String>,
    /// The databases that it may use; `None` means all. From command set 8.
    pub(crate) databases: Option<BTreeSet<i32>>,
    /// Further sets of permissions, each of which can allow a command by itself. From command set 4.
    pub(crate) selectors: Vec<User>,
    pub(crate) summary: LazySummary,
}

impl User {
    pub(crate) fn apply(&mut self, rule: &str) -> Result<(), &'static str> {
        self.summary = LazySummary::default();
        let lower = rule.to_ascii_lowercase();
        match lower.as_str() {
            "" | "sanitize-payload" | "skip-sanitize-payload" => {}
            "clearselectors" => self.selectors.clear(),
            "on" | "off" => self.is_enabled = lower == "on",
            "nopass" | "resetpass" => {
                (self.has_no_password, self.uses_file, self.passwords) =
                    (lower == "nopass", false, Vec::new())
            }
            NO_FILE => (self.has_no_password, self.uses_file) = (false, false),
            "allkeys" => self.add_keys("RW", "*")?,
            "resetkeys" => self.keys.clear(),
            "allchannels" | "&*" => self.channels = vec!["*".to_owned()],
            "resetchannels" => self.channels.clear(),
            "allcommands" | "+@all" => {
                self.has_all_commands = true;
                self.commands.retain(|rule| User::is_etcd_grant(rule));
            }
            "nocommands" | "-@all" => (self.has_all_commands, self.commands) = (false, Vec::new()),
            "alldbs" => self.databases = None,
            "resetdbs" => self.databases = Some(BTreeSet::new()),
            "reset" => *self = User::default(),
            _ if rule.starts_with('(') => self.selectors.push(User::selector(rule)?),
            _ if rule.contains(|c: char| c.is_ascii_whitespace() || c == '\0') => {
                return Err("Syntax error");
            }
            _ if rule.len() > 1024 => return Err("The rule is longer than 1024 bytes"),
            _ if lower.starts_with("db=") => self.databases = Some(parse_databases(&lower[3..])?),
            _ if rule.starts_with(['+', '-']) => {
                self.commands.retain(|known| known[1..] != lower[1..]);
                self.commands.push(lower);
            }
            _ => self.apply_prefixed(rule)?,
        }
        Ok(())
    }

    /// Parses `(rule ...)`.
    fn selector(text: &str) -> Result<User, &'static str> {
        let mut selector = User::default();
        for rule in User::selector_rules(text).ok_or("Syntax error")? {
            let is_permission = rule.starts_with(['+', '-', '~', '%', '&'])
                || User::is_database_rule(rule)
                || "allkeys resetkeys allchannels resetchannels allcommands nocommands"
                    .split(' ')
                    .any(|keyword| keyword.eq_ignore_ascii_case(rule));
            if is_permission { selector.apply(rule) } else { Err("Syntax error") }?;
        }
        Ok(selector)
    }

    /// Whether a rule in lower case opens etcd's key space, which `+@all` neither does nor undoes. From
    /// command set 10.
    pub fn is_etcd_grant(rule: &str) -> bool {
        rule.split('|').next() == Some("+etcd")
    }

    pub(crate) fn is_database_rule(rule: &str) -> bool {
        let rule = rule.to_ascii_lowercase();
        rule.starts_with("db=") || rule == "alldbs" || rule == "resetdbs"
    }

    /// Whether this set of rules allows a database.
    #[inline]
    pub fn may_use_database(&self, database: u8) -> bool {
        self.databases.as_ref().is_none_or(|own| own.contains(&database.into()))
    }

    /// Whether its own rules or a selector have a list of databases.
    pub(crate) fn lists_databases(&self) -> bool {
        self.rule_sets().any(|rules| rules.databases.is_some())
    }

    /// The rule for its databases, unless it may use all.
    pub(crate) fn database_rule(&self) -> Option<String> {
        let numbers: Vec<_> = self.databases.as_ref()?.iter().map(i32::to_string).collect();
        Some(if numbers.is_empty() {
            "resetdbs".into()
        } else {
            format!("db={}", numbers.join(","))
        })
    }

    /// The rules inside `(rule ...)`.
    pub(crate) fn selector_rules(text: &str) -> Option<impl Iterator<Item = &str>> {
        Some(text.strip_prefix('(')?.strip_suffix(')')?.split_ascii_whitespace())
    }

    /// The user's own permissions, and then its selectors.
    pub fn rule_sets(&self) -> impl Iterator<Item = &User> {
        [self].into_iter().chain(&self.selectors)
    }

    fn apply_prefixed(&mut self, rule: &str) -> Result<(), &'static str> {
        const BAD_HASH: &str = "The password hash must be exactly 64 characters and contain only \
                                lowercase hexadecimal characters";
        const ALL_CHANNELS: &str = "Adding a pattern after the * pattern (or the 'allchannels' \
            flag) is not valid and does not have any effect. Try 'resetchannels' to start with an \
            empty list of channels";
        match rule.split_at_checked(1).unwrap_or_default() {
            ("#", digits) => {
                let hash = PasswordHash::from_hex(digits).ok_or(BAD_HASH)?;
                self.passwords.retain(|known| *known != hash);
                self.passwords.push(hash);
                self.has_no_password = false;
            }
            ("!", digits) => {
                let hash = PasswordHash::from_hex(digits).ok_or(BAD_HASH)?;
                let at = self.passwords.iter().position(|known| *known == hash);
                self.passwords.remove(
                    at.ok_or("The password you are trying to remove from the user does not exist")?,
                );
            }
            ("~", glob) => self.add_keys("RW", glob)?,
            ("%", rest) => {
                let (access, glob) = rest.split_once('~').ok_or("Syntax error")?;
                self.add_keys(&access.to_ascii_uppercase(), glob)?;
            }
            ("&", _) if self.channels == ["*"] => return Err(ALL_CHANNELS),
            ("&", glob) if self.channels.iter().any(|known| known == glob) => {}
            ("&", glob) => self.channels.push(glob.to_owned()),
            _ => return Err("Syntax error"),
        }
        Ok(())
    }

    fn add_keys(&mut self, access: &str, glob: &str) -> Result<(), &'static str> {
        const ALL_KEYS: &str = "Adding a pattern after the * pattern (or the 'allkeys' flag) is \
            not valid and does not have any effect. Try 'resetkeys' to start with an empty list of \
            patterns";
        if !matches!(access, "R" | "W" | "RW" | "WR") {
            return Err("Syntax error");
        }
        if self.has_all_keys() && glob != "*" {
            return Err(ALL_KEYS);
        }
        let mut added = KeyPattern {
            reads: access.contains('R'),
            writes: access.contains('W'),
            glob: glob.to_owned(),
        };
        for known in self.keys.extract_if(.., |known| known.glob == glob) {
            (added.reads, added.writes) =
                (added.reads || known.reads, added.writes || known.writes);
        }
        if glob == "*" && added.reads && added.writes {
            self.keys.clear();
        }
        self.keys.push(added);
        Ok(())
    }

    pub(crate) fn has_all_keys(&self) -> bool {
        matches!(&self.keys[..], [KeyPattern { reads: true, writes: true, glob }] if glob == "*")
    }

    pub fn is_open(&self, file: Option<PasswordHash>) -> bool {
        self.is_enabled && self.has_no_password && !(self.uses_file && file.is_some())
    }

    /// Whether it would need no password on a node that has lost `auth.password_file`.
    pub fn is_closed_only_by_file(&self) -> bool {
        self.uses_file && self.has_no_password
    }

    /// Whether nobody could log in as this user on a node without `auth.password_file`.
    pub fn needs_file(&self) -> bool {
        self.is_enabled && self.uses_file && !self.has_no_password && self.passwords.is_empty()
    }

    pub fn accepts(&self, password: PasswordHash, file: Option<PasswordHash>) -> bool {
        self.is_open(file)
            || self.is_enabled
                && (self.passwords.contains(&password) || self.uses_file && file == Some(password))
    }

    pub(crate) fn flags(&self) -> impl Iterator<Item = &'static str> {
        [if self.is_enabled { "on" } else { "off" }]
            .into_iter()
            .chain(self.has_no_password.then_some("nopass"))
    }

    /// The rules for commands, keys and channels.
    pub(crate) fn permissions(&self) -> [String; 3] {
        let base = if self.has_all_commands { "+@all" } else { "-@all" };
        let key = |KeyPattern { reads, writes, glob }: &KeyPattern| match (reads, writes) {
            (true, true) => format!("~{glob}"),
            (true, false) => format!("%R~{glob}"),
            (false, _) => format!("%W~{glob}"),
        };
        let channels = self.channels.iter().map(|glob| format!("&{glob}")).collect();
        [
            [&[base.to_owned()], &self.commands[..]].concat(),
            self.keys.iter().map(key).collect(),
            channels,
        ]
        .map(|rules| rules.join(" "))
    }

    fn describe_permissions(&self) -> String {
        let [commands, keys, channels] = self.permissions();
        let reset = if channels == "&*" { "" } else { "resetchannels" };
        let databases = self.database_rule().unwrap_or_default();
        let rules = [&keys, reset, &channels, &databases, &commands];
        rules.into_iter().filter(|rule| !rule.is_empty()).collect::<Vec<_>>().join(" ")
    }

    /// The rules that create this user, with `separator` before each selector.
    fn rules(&self, separator: char) -> String {
        let passwords = self.passwords.iter().map(|hash| format!("#{}", hash.to_hex()));
        let own =
            self.flags().map(str::to_owned).chain(passwords).chain([self.describe_permissions()]);
        self.selectors.iter().fold(own.collect::<Vec<_>>().join(" "), |rules, selector| {
            rules + &format!("{separator}({})", selector.describe_permissions())
        })
    }

    /// Its rules as `ACL LIST` shows them.
    pub(crate) fn describe(&self) -> String {
        self.rules(' ')
    }

    /// Each selector has a line of its own, because a pattern can end in a parenthesis.
    pub(crate) fn encode(&self) -> String {
        format!("{} {}", u8::from(self.uses_file), self.rules('\n'))
    }

    /// A record that does not parse gives a disabled user.
    pub fn decode(record: &[u8]) -> User {
        let mut user = User::default();
        let text = String::from_utf8_lossy(record);
        let mut lines = text.split('\n');
        let own = lines.next().unwrap_or_default().split(' ').skip(1);
        let parsed = own.chain(lines).try_for_each(|rule| user.apply(rule));
        User {
            uses_file: record.starts_with(b"1"),
            is_enabled: user.is_enabled && parsed.is_ok(),
            ..user
        }
    }
}

/// Parses the list of `db=1,2`. As in Valkey, it can name a database that does not exist.
fn parse_databases(list: &str) -> Result<BTreeSet<i32>, &'static str> {
    let parse = |text: &str| {
        let number = i32::try_from(text.parse::<i128>().or(Err("Syntax error"))?).ok();
        number.filter(|it| *it >= 0).ok_or("The provided database ID is out of range")
    };
    list.split(',').map(parse).collect()
}

/// The users that the log has defined.
#[derive(Debug, Default, Clone, PartialEq)]
pub struct Users(BTreeMap<Vec<u8>, Arc<User>>);

static BUILT_IN: LazyLock<[Arc<User>; 2]> = LazyLock::new(|| {
    [DEFAULT, RECOVERY].map(|name| {
        Arc::new(User { name: name.into(), ..User::decode(b"1 on nopass ~* &* +@all") })
    })
});

impl Users {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    pub fn get(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.0.get(name).or_else(|| BUILT_IN.iter().find(|user| user.name.as_bytes() == name))
    }

    pub fn default_user(&self) -> &Arc<User> {
        self.0.get(DEFAULT.as_bytes()).unwrap_or(&BUILT_IN[0])
    }

    /// Whether anyone could log in on a node with these settings.
    pub fn have_login(&self, Settings { auth, tls, .. }: &Settings) -> bool {
        let has_login = |user: &Arc<User>| {
            user.is_enabled
                && (user.has_no_password
                    || !user.passwords.is_empty()
                    || user.uses_file && auth.password_file.is_some()
                    || tls.certificate_login)
        };
        auth.recovery_password_file.is_some()
            || has_login(self.default_user())
            || self.0.values().any(has_login)
    }

    /// The user with this name, if its rules list databases.
    pub fn confined(&self, name: &str) -> Option<&User> {
        self.0.get(name.as_bytes()).map(Arc::as_ref).filter(|user| user.lists_databases())
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<User>> {
        let names: BTreeSet<&[u8]> =
            self.0.keys().map(Vec::as_slice).chain([DEFAULT.as_bytes()]).collect();
        names.into_iter().filter_map(|name| self.get(name))
    }

    pub fn set(&mut self, name: &str, user: Option<User>) {
        match user {
            Some(user) => self.0.insert(name.into(), Arc::new(User { name: name.into(), ..user })),
            None => self.0.remove(name.as_bytes()),
        };
    }
}
