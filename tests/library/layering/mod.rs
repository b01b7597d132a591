//! Checks the source text for rules that the compiler cannot enforce: imports within a crate point
//! downward, pure modules do no I/O, and `unsafe` stays in the system interfaces.

mod scan;

use std::fs;
use std::path::{Path, PathBuf};

use scan::{Found, paths, words};

/// Modules with their parts, lowest first. A part may import only from itself and from earlier
/// ones. `Node` and `Frontend` are the structs that own the parts, so only the last ones may use
/// them.
const ORDERS: [(&str, &str); 4] = [
    (
        "kv",
        "build fiber engine rng state dispatch legacy acl script commands handlers HANDLERS execute \
         reserve panic_site machine loader salvage rdb_export key_export largest_keys trial",
    ),
    (
        "node",
        "diagnosis trace effect replies requests status facts shutdown compaction contacts priority \
         clients telemetry auth membership snapshots integrity subscriptions backend frontend assembly",
    ),
    (
        "node::assembly",
        "backend environment input Node queries inspection apply timers turn housekeeping lost_files \
         recount routing",
    ),
    (
        "node::frontend",
        "client_list transaction access monitor resolved data waiting blockers admission local \
         Frontend dispatch chain pipeline",
    ),
];

/// The modules that make decisions, and so must behave the same in the simulator.
const PURE: [&str; 11] = [
    "base",
    "etcd",
    "config",
    "proto",
    "commands",
    "raft",
    "kv",
    "replica",
    "node",
    "client/failover",
    "proxy",
];

/// The modules of std that a pure module must not name, each with its exempt items.
const OUTSIDE: [(&str, &[&str]); 5] = [
    ("net", &["SocketAddr", "SocketAddrV4", "SocketAddrV6", "IpAddr", "Ipv4Addr", "Ipv6Addr"]),
    ("fs", &[]),
    ("time", &["Duration"]),
    ("thread", &["panicking"]),
    ("env", &[]),
];

/// Packages that reach the system.
const SYSTEM_PACKAGES: [&str; 8] = [
    "raftkv_sys",
    "mio",
    "rustix",
    "io_uring",
    "libc",
    "getrandom",
    "signal_hook",
    "signal_hook_mio",
];

/// Their iteration order differs from run to run.
const UNORDERED: [&str; 5] = ["HashMap", "HashSet", "hash_map", "hash_set", "RandomState"];

/// All that a pure module needs of `rand`: the traits of a generator that it was given a seed for.
const SEEDED: [&str; 3] = ["Rng", "RngExt", "SeedableRng"];

/// A file's text with its place in the package.
struct Source {
    /// From the package's root: `src/raft/log.rs`.
    path: String,
    text: String,
}

impl Source {
    fn new(path: &str, text: &str) -> Source {
        Source { path: path.to_owned(), text: text.to_owned() }
    }

    /// Its crate's folder, and its module path in that crate: `["raft", "log"]`.
    fn module(&self) -> Vec<String> {
        let path = self.path.trim_start_matches("src/").trim_end_matches(".rs");
        let names = path.split('/').filter(|name| !["mod", "lib"].contains(name));
        names.map(str::to_owned).collect()
    }

    fn is_test(&self) -> bool {
        self.path.contains("/tests/") || self.path.ends_with("tests.rs")
    }

    fn is_pure(&self) -> bool {
        let is_in = |folder: &str| self.path.starts_with(&format!("src/{folder}/"));
        let is_exempt = self.is_test() || is_in("kv/fiber") || self.path == "src/kv/build.rs";
        PURE.into_iter().any(is_in) && !is_exempt
    }

    fn violation(&self, line: usize, what: &str) -> String {
        format!("{}:{line}: {what}", self.path)
    }
}

/// Imports that could form a cycle within a module of [`ORDERS`]. Unit tests may use any part.
fn check_orders(source: &Source) -> Vec<String> {
    let module = source.module();
    let code = source.text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let mut violations = Vec::new();
    for (parent, order) in ORDERS.into_iter().filter(|_| !source.is_test()) {
        let parent: Vec<String> = parent.split("::").map(str::to_owned).collect();
        let rank = |name: &str| order.split(' ').position(|known| known == name);
        let Some([own, ..]) = module.strip_prefix(&parent[..]) else { continue };
        let Some(own_rank) = rank(own) else {
            violations.push(source.violation(1, &format!("add {own} to ORDERS")));
            continue;
        };
        for Found { line, mut path } in paths(code, &module[1..]) {
            // The frontend may use the backend, although that is inside the module that uses both.
            if parent.len() == 1
                && path.starts_with(&["crate", "assembly", "backend"].map(String::from))
            {
                path.remove(1);
            }
            // `pub(crate)` names no part, and `assembly` may name everything.
            if let ("crate", Some([named, ..])) = (&*path[0], path[1..].strip_prefix(&parent[1..]))
                && rank(named).is_none_or(|rank| rank > own_rank)
                && own != "assembly"
            {
                violations.push(source.violation(line, &format!("{own} names {path:?}")));
            }
        }
    }
    violations
}

/// What would make a pure module depend on more than its inputs.
fn check_purity(source: &Source) -> Vec<String> {
    let module = source.module();
    if !source.is_pure() {
        return Vec::new();
    }
    let mut violations = Vec::new();
    for Found { line, path } in paths(&source.text, &module[1..]) {
        let names: Vec<&str> = path.iter().map(String::as_str).collect();
        let is_impure = match names.as_slice() {
            ["std"] | ["std", "*" | "self"] => true,
            ["std", outside, rest @ ..] => OUTSIDE.iter().any(|(name, values)| {
                name == outside && !rest.first().is_some_and(|value| values.contains(value))
            }),
            ["rand", rest @ ..] => !rest.first().is_some_and(|name| SEEDED.contains(name)),
            [package, ..] => SYSTEM_PACKAGES.contains(package),
            [] => false,
        };
        if is_impure || names.iter().any(|name| UNORDERED.contains(name)) {
            let what = format!("{} is pure, and names {}", module[0], names.join("::"));
            violations.push(source.violation(line, &what));
        }
    }
    violations
}

fn check_unsafe(source: &Source) -> Vec<String> {
    let interfaces =
        ["src/storage/io/", "src/sys/", "src/kv/fiber/", "src/kv/build.rs", "src/base/cpu.rs"];
    if interfaces.iter().any(|folder| source.path.starts_with(folder)) {
        return Vec::new();
    }
    let found = words(&source.text).into_iter().filter(|(_, word)| word == "unsafe");
    found.map(|(line, _)| source.violation(line, "unsafe outside the system interfaces")).collect()
}

/// Syncs that bypass the standard library. On macOS, only its own reach the device (`F_FULLFSYNC`).
fn check_syncs(source: &Source) -> Vec<String> {
    let is_raw = |word: &str| ["fsync", "fdatasync", "DSYNC", "O_DSYNC", "O_SYNC"].contains(&word);
    // Pure modules do no I/O, and have a metric of that name.
    if source.is_pure() || source.path == "src/storage/io/uring.rs" {
        return Vec::new();
    }
    let found = words(&source.text).into_iter().filter(|(_, word)| is_raw(word));
    found.map(|(line, _)| source.violation(line, "use sync_data or sync_all")).collect()
}

/// Comparisons with a fixed command set, which belong in `src/base/command_sets.rs`. The table of
/// commands in `commands/versions.rs` compares the sets that commands declare.
fn check_command_sets(source: &Source) -> Vec<String> {
    let is_exempt =
        ["src/base/command_sets.rs", "src/commands/versions.rs"].contains(&&*source.path);
    if is_exempt || source.is_test() {
        return Vec::new();
    }
    let is_operator = |word: &str| ["<", "<=", "==", "!=", ">=", ">"].contains(&word);
    let is_fixed = |word: &str| {
        let name = word.trim_start_matches('(');
        name.starts_with("CommandSet::")
            || name.strip_prefix("SET_").is_some_and(|it| it.starts_with(char::is_numeric))
    };
    let lines = source.text.lines().zip(1..);
    let words: Vec<_> =
        lines.flat_map(|(text, line)| text.split_whitespace().map(move |it| (it, line))).collect();
    let found = words.windows(2).filter(|pair| {
        let (left, right) = (pair[0].0, pair[1].0);
        is_operator(left) && is_fixed(right) || is_fixed(left) && is_operator(right)
    });
    found.map(|pair| source.violation(pair[0].1, "name this in src/base/command_sets.rs")).collect()
}

/// Uses of an old command set's rule outside the code that applies log entries, which replays,
/// catch-ups and restores share. Whatever else runs only under a set that has all of these rules.
fn check_old_rules(source: &Source) -> Vec<String> {
    let is_in = |folders: &[&str]| folders.iter().any(|folder| source.path.starts_with(folder));
    let applies = is_in(&["src/kv/", "src/commands/", "src/proto/rdb/", "src/backup/snapshot.rs"])
        && !is_in(&["src/kv/trial/", "src/kv/script/host.rs", "src/kv/script/lua/"]);
    if applies || source.path == "src/base/command_sets.rs" {
        return Vec::new();
    }
    let lines = include_str!("../../../src/base/command_sets.rs").lines();
    let lines = lines.take_while(|line| *line != "    TENTH:");
    let rules: Vec<_> = lines.filter_map(|it| it.strip_prefix("    ")?.strip_suffix(',')).collect();
    let found = words(&source.text).into_iter().filter(|(_, word)| rules.contains(&word.as_str()));
    // A snapshot's header has a field of this name.
    let found =
        found.filter(|(_, word)| word != "has_users" || source.text.contains(".has_users()"));
    found.map(|(line, word)| source.violation(line, &format!("{word} is only replayed"))).collect()
}

/// Every Rust file of `src/` and `tools/`.
fn sources() -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    let mut left: Vec<PathBuf> = vec![root.join("src"), root.join("tools")];
    let mut sources = Vec::new();
    while let Some(path) = left.pop() {
        if path.is_dir() {
            let entries = fs::read_dir(&path).unwrap();
            left.extend(entries.map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let name = path.strip_prefix(root).unwrap().to_str().unwrap();
            sources.push(Source::new(name, &fs::read_to_string(&path).unwrap()));
        }
    }
    sources.sort_by(|left, right| left.path.cmp(&right.path));
    assert!(sources.len() > 50, "the whole package was read");
    sources
}

fn violations(check: fn(&Source) -> Vec<String>) -> Vec<String> {
    sources().iter().flat_map(check).collect()
}

#[track_caller]
fn assert_none(violations: &[String]) {
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

#[test]
fn syncs_use_the_standard_library() {
    assert_none(&violations(check_syncs));
    assert_eq!(check_syncs(&Source::new("src/storage/a.rs", "rustix::fs::fsync(file)")).len(), 1);
}

/// A limit that the simulator shrinks in one place and not in another would contradict itself.
#[test]
fn core_scales_a_limit_everywhere_or_nowhere() {
    let is_core = |it: &Source| {
        let is_in = |folder| it.path.starts_with(folder);
        (is_in("src/driver/") || it.is_pure() && !is_in("src/client/"))
            && !it.path.contains("tests")
    };
    // Each use of a limit outside constants and tests, and whether it is scaled.
    let mut uses = Vec::new();
    for source in sources().into_iter().filter(is_core) {
        let code = source.text.split("mod tests {").next().unwrap();
        for (number, line) in (1..).zip(code.lines()) {
            // A `ReplyLimit` scales its own field.
            let is_exempt =
                ["//", "const ", ".expect(", "basic_bytes: "].iter().any(|it| line.contains(it));
            for (at, prefix) in line.match_indices("limits::").filter(|_| !is_exempt) {
                let mut rest = line[at + prefix.len()..].chars();
                let name: String =
                    rest.by_ref().take_while(|it| it.is_uppercase() || *it == '_').collect();
                let is_scaled = line[..at].trim_end_matches("raftkv_base::").ends_with("scaled(");
                uses.push((is_scaled, source.violation(number, &name), name));
            }
        }
    }
    let scaled: Vec<&String> = uses.iter().filter(|it| it.0).map(|it| &it.2).collect();
    assert!(scaled.len() > 100, "the uses were found");
    let unscaled = uses.iter().filter(|it| !it.0 && scaled.contains(&&it.2));
    assert_none(&unscaled.map(|it| it.1.clone()).collect::<Vec<_>>());
}

/// `Replica::store` hands out the store only while it is visible. The state machine would give it to
/// any caller.
#[test]
fn node_reaches_the_store_only_through_the_replica() {
    let bypasses = |source: &Source| {
        let code: String =
            source.text.split("mod tests {").next().unwrap().split_whitespace().collect();
        ["machine().store(", "machine_mut().store"].iter().any(|it| code.contains(it))
    };
    let node = sources().into_iter().filter(|it| it.path.starts_with("src/node/"));
    assert_none(&node.filter(bypasses).map(|it| it.path).collect::<Vec<_>>());
}

#[test]
fn kv_and_node_have_no_import_cycles() {
    assert_none(&violations(check_orders));
    for (path, text, count) in [
        ("src/kv/state/store.rs", "use crate::script::Limits;", 1),
        ("src/kv/commands/data/set.rs", "fn f() { crate::HANDLERS.local(spec); }", 1),
        ("src/kv/dispatch/mod.rs", "use super::acl;", 1),
        ("src/kv/acl/mod.rs", "use crate::store::Store;", 1),
        ("src/kv/new.rs", "", 1),
        ("src/node/clients/mod.rs", "use crate::assembly::backend::Backend;", 1),
        ("src/node/requests.rs", "use super::Trace;", 1),
        ("src/node/frontend/data/reads.rs", "use crate::frontend::Frontend;", 1),
        ("src/node/frontend/data/reads.rs", "use crate::assembly::backend::Backend;", 0),
        ("src/node/frontend/data/reads.rs", "use crate::assembly::Node;", 1),
        ("src/node/frontend/waiting/mod.rs", "use super::{data, local};", 1),
        ("src/kv/machine.rs", "use super::{state, HANDLERS};", 0),
    ] {
        assert_eq!(check_orders(&Source::new(path, text)).len(), count, "{path}: {text}");
    }
}

#[test]
fn pure_modules_touch_nothing_outside() {
    assert_none(&violations(check_purity));
}

#[test]
fn unsafe_stays_in_system_interfaces() {
    assert_none(&violations(check_unsafe));
}

#[test]
fn rules_of_old_command_sets_are_only_replayed() {
    assert_none(&violations(check_old_rules));
    for (path, count) in [("src/node/a.rs", 1), ("src/kv/trial/a.rs", 1), ("src/kv/state/a.rs", 0)]
    {
        assert_eq!(check_old_rules(&Source::new(path, "set.has_spaces()")).len(), count, "{path}");
    }
}

#[test]
fn behaviours_of_command_sets_are_named_in_one_file() {
    assert_none(&violations(check_command_sets));
    for (text, count) in [
        ("if store.command_set() >= SET_5 { 64 } else { 1 }", 1),
        ("let is_old = set\n    < CommandSet::FOURTH;", 1),
        ("if (CommandSet::FIRST == set) {}", 1),
        ("Write(122, SET_3, set_new); if set.has_spaces() && known >= set {}", 0),
    ] {
        assert_eq!(check_command_sets(&Source::new("src/kv/a.rs", text)).len(), count, "{text}");
    }
}

#[test]
fn check_purity_refuses_system_access() {
    let refused = |text: &str| check_purity(&Source::new("src/kv/store.rs", text));
    assert_eq!(
        refused("use std::{\n    fmt,\n    time::Instant,\n};"),
        ["src/kv/store.rs:3: kv is pure, and names std::time::Instant"]
    );
    let impure = [
        "use std::time::SystemTime;",
        "use std::time::{Duration, Instant};",
        "use std::time;",
        "use std::time::*;",
        "use std::time::{self};",
        "use std::*;",
        "use std as s;",
        "use std::net::TcpStream;",
        "use std::fs::File;",
        "fn f() { let x = std::thread::spawn(g); }",
        "fn f() { ::std::env::args(); }",
        "use std::collections::{BTreeMap, HashMap};",
        "fn f(set: std::collections::HashSet<u8>) {}",
        "use mio::Poll;",
        "use raftkv_sys::clock::Clock;",
        "use rand::rngs::SysRng;",
        "fn f() -> u8 { rand::random() }",
        "use rand::{RngExt, rng};",
    ];
    for text in impure {
        assert_eq!(refused(text).len(), 1, "{text}");
    }
    let pure = [
        "use std::time::Duration; use std::net::SocketAddr; use std::collections::BTreeMap;",
        "use rand::{RngExt, SeedableRng}; use rand_xoshiro::Xoshiro256PlusPlus;",
        "const VERSION: &str = env!(\"CARGO_PKG_VERSION\");",
        "// std::fs::File, HashMap\nconst A: &str = r#\"std::fs \"HashMap\"#;",
        "fn f<'fs>(time: &'fs u64) -> char { '\\'' }",
    ];
    for text in pure {
        assert_none(&refused(text));
    }
    assert_none(&check_purity(&Source::new("src/storage/real.rs", "use std::fs::File;")));
}

#[test]
fn check_unsafe_names_the_line() {
    let text = "#![deny(unsafe_code)]\n// unsafe\nfn f() {\n    unsafe { g() }\n}\n";
    let found = check_unsafe(&Source::new("src/loop/mod.rs", text));
    assert_eq!(found, ["src/loop/mod.rs:4: unsafe outside the system interfaces"]);
    assert_eq!(check_unsafe(&Source::new("tools/rkv-cli/main.rs", text)).len(), 1);
    assert_none(&check_unsafe(&Source::new("src/storage/io/uring.rs", text)));
}
