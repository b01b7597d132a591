//! Parses an ACL user's rules, as Redis, Valkey or raftkv lists them.
//!
//! Servers spell the same rules differently: one has `allkeys` or `>password` where another has
//! `~*` or the password's hash. This module converts them to one form, so that a typical user
//! compares equal to its copy. It also determines whether a user could administer the cluster. It
//! does not validate the rules; the cluster does that.

#[derive(PartialEq)]
pub struct Rules {
    /// The rules outside any selector.
    own: Vec<String>,
    selectors: Vec<Vec<String>>,
}

impl Rules {
    /// Returns `None` if a selector is not closed.
    pub fn parse(words: &[&str]) -> Option<Rules> {
        let (mut own, mut selectors, mut rest) = (Vec::new(), Vec::new(), words);
        while let Some(word) = rest.first() {
            let mut count = 1;
            if word.starts_with('(') {
                count += rest.iter().position(|word| word.ends_with(')'))?;
                let text = rest[..count].join(" ");
                selectors.push(normalize(text[1..text.len() - 1].split_ascii_whitespace()));
            } else if word.eq_ignore_ascii_case("reset") {
                (own, selectors) = Default::default();
            } else if word.eq_ignore_ascii_case("clearselectors") {
                selectors.clear();
            } else {
                own.push(*word);
            }
            rest = &rest[count..];
        }
        Some(Rules { own: normalize(own.into_iter()), selectors })
    }

    /// The rules as the arguments that follow `ACL SETUSER name reset`.
    pub fn arguments(&self) -> impl Iterator<Item = String> {
        let selectors = self.selectors.iter().map(|rules| format!("({})", rules.join(" ")));
        self.own.iter().cloned().chain(selectors)
    }

    /// The last rule of this kind, or an empty string.
    fn last(&self, wanted: Kind) -> &str {
        self.own.iter().rfind(|rule| kind(rule) == wanted).map_or("", String::as_str)
    }

    /// Whether anyone can log in as this user.
    pub fn is_open(&self) -> bool {
        self.last(Kind::Switch) == "on" && self.last(Kind::Password) == "nopass"
    }

    /// Whether this user can certainly log in and run `ACL SETUSER`.
    pub fn is_administrator(&self) -> bool {
        const NAMES: [&str; 6] = ["@all", "@admin", "@dangerous", "@slow", "acl", "acl|setuser"];
        let decides = |rule: &&String| kind(rule) == Kind::Command && NAMES.contains(&&rule[1..]);
        let has_login =
            self.last(Kind::Switch) == "on" && self.last(Kind::Password).starts_with('#');
        (has_login || self.is_open())
            && self.own.iter().rfind(decides).is_some_and(|rule| rule.starts_with('+'))
    }
}

/// What a rule controls. Rules of different kinds do not affect each other, so they can be
/// reordered.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// `on` or `off`.
    Switch,
    Password,
    Command,
    Channel,
    Database,
    Other,
}

fn kind(rule: &str) -> Kind {
    match rule.as_bytes() {
        b"on" | b"off" => Kind::Switch,
        b"nopass" | b"resetpass" | [b'#' | b'!', ..] => Kind::Password,
        [b'+' | b'-', ..] => Kind::Command,
        b"resetchannels" | [b'&', ..] => Kind::Channel,
        b"alldbs" | b"resetdbs" | [b'd', b'b', b'=', ..] => Kind::Database,
        _ => Kind::Other,
    }
}

/// Sorts the rules by kind, and leaves out those that only state a default.
fn normalize<'a>(words: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut rules: Vec<_> = words.filter_map(convert).collect();
    rules.sort_by_key(|rule| kind(rule));
    for default in ["off", "-@all", "resetchannels", "alldbs"] {
        let first = rules.iter().position(|rule| kind(rule) == kind(default));
        if let Some(at) = first.filter(|at| rules[*at] == default) {
            rules.remove(at);
        }
    }
    rules
}

/// The commands and categories of Redis 8 and Valkey 9 that the cluster lacks. Any other unknown name
/// may be a typing error, whose removal would leave the user more than was meant.
const ABSENT: &str = "@array @bloom @cms @cuckoo @json @search @tdigest @timeseries @topk arcount \
    ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext \
    arop arring arscan arseek arset client|import-source clusterscan cluster|cancelslotmigrations \
    cluster|flushslot cluster|getslotmigrations cluster|migrateslots cluster|migration \
    cluster|slot-stats cluster|syncslots commandlog hotkeys script|show trimslots vadd vcard vdim vemb \
    vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr vsim";
const MODULES: &str = "bf cf cms ft json tdigest topk ts";

fn is_absent(name: &str) -> bool {
    let is_in = |list: &str, name: &str| list.split(' ').any(|it| it == name);
    is_in(ABSENT, name)
        || name.split_once('|').is_some_and(|(container, _)| is_in(ABSENT, container))
        || name.split_once('.').is_some_and(|(module, _)| is_in(MODULES, module))
}

/// Converts a rule to the form in which the cluster lists it. Returns `None` for a rule that has no
/// meaning in the cluster and restricts nothing.
fn convert(rule: &str) -> Option<String> {
    let hash = |password: &str| {
        hex::encode(ring::digest::digest(&ring::digest::SHA256, password.as_bytes()))
    };
    Some(match (&rule.to_ascii_lowercase()[..], rule.split_at_checked(1)) {
        ("sanitize-payload" | "skip-sanitize-payload", _) => return None,
        (lower, Some(("-", _))) if is_absent(&lower[1..]) => return None,
        ("allkeys", _) => "~*".into(),
        ("allchannels", _) => "&*".into(),
        ("allcommands", _) => "+@all".into(),
        ("nocommands", _) => "-@all".into(),
        (_, Some((">", password))) => format!("#{}", hash(password)),
        (_, Some(("<", password))) => format!("!{}", hash(password)),
        (_, Some(("~" | "%" | "&", _))) => rule.into(),
        (lower, _) => lower.into(),
    })
}
