//! Checks that every command spec can be looked up, is consistent and keeps its log code.

use raftkv_base::limits;
use raftkv_commands::error::CommandError;
use raftkv_commands::{Execution, Flags, TABLE};
use raftkv_proto::args::{Args, push_arg};
use raftkv_proto::batch::NEVER_LOGGED;

#[test]
fn lookup_finds_every_command_in_any_case() {
    for row in TABLE.all() {
        let found = TABLE.lookup(row.name.to_ascii_uppercase().as_bytes()).expect(row.name);
        // No other bytes stand for the name, wherever they differ.
        for at in 0..row.name.len() {
            let (mut changed, mut longer) = (Vec::from(row.name), Vec::from(row.name));
            changed[at] ^= 0x40;
            longer.insert(at, 0);
            assert!(
                TABLE.lookup(&changed).is_none() && TABLE.lookup(&longer).is_none(),
                "{}",
                row.name
            );
        }
        assert!(std::ptr::eq(found, row));
    }
    assert!(TABLE.lookup(b"").is_none());
    assert!(TABLE.lookup(b"gett").is_none());
    assert!(TABLE.lookup(&[b'x'; 1000]).is_none());
}

#[test]
fn by_code_finds_only_logged_commands() {
    for row in TABLE.all().filter(|row| row.code != NEVER_LOGGED) {
        assert!(std::ptr::eq(TABLE.by_code(row.code).expect(row.name), row));
    }
    for code in [NEVER_LOGGED, 17, 999, 1024, u16::MAX] {
        assert!(TABLE.by_code(code).is_none(), "{code}");
    }
}

/// A log code must mean the same in every version, so this list may only grow.
#[test]
fn log_codes_are_stable() {
    let codes: Vec<_> = (0..1000)
        .filter_map(|code| TABLE.by_code(code).map(|row| format!("{code} {}", row.name)))
        .collect();
    let expected = "1 set, 2 get, 3 del, 4 exists, 5 mget, 6 mset, 7 setnx, 8 append, 9 incr, \
                    10 decr, 11 incrby, 12 decrby, 13 cas, 14 cad, 15 getrev, 16 strlen, \
                    18 expire, 19 pexpire, 20 ttl, 21 pttl, 22 persist, 23 dbsize, 24 keys, \
                    25 flushall, 26 getset, 27 getdel, 28 getex, 29 getrange, 30 substr, \
                    31 setrange, 32 setbit, 33 getbit, 34 bitcount, 35 lcs, 36 scan, \
                    37 randomkey, 38 krange, 39 kdel, 40 rename, 41 renamenx, 42 copy, 43 type, \
                    44 object|encoding, 45 object|refcount, 46 memory|usage, 47 unlink, 48 touch, \
                    49 flushdb, 50 expireat, 51 pexpireat, 52 expiretime, 53 pexpiretime, \
                    54 delifeq, 55 setex, 56 psetex, 57 msetnx, 58 incrbyfloat, 59 object|idletime, \
                    60 object|freq, 61 exec|reads, 62 exec|writes, 63 exec|grows, 80 publish, \
                    81 txn, 90 session|open, 91 session|close, 92 session|writes, \
                    93 session|grows, 95 lease|grant, 96 lease|keepalive, 97 lease|revoke, \
                    98 lease|ttl, 99 lease|list";
    let third_set: Vec<_> = include_str!("codes_of_set_3.txt").lines().collect();
    let fourth_set = "233 bitpos, 234 bitop, 235 bitfield, 236 bitfield_ro, 237 pfadd, \
                      238 pfcount, 239 pfmerge, 240 hexpire, 241 hpexpire, 242 hexpireat, \
                      243 hpexpireat, 244 hpersist, 245 httl, 246 hpttl, 247 hexpiretime, \
                      248 hpexpiretime, 249 dump, 250 restore, 251 geoadd, 252 geodist, \
                      253 geohash, 254 geopos, 255 georadius, 256 georadius_ro, \
                      257 georadiusbymember, 258 georadiusbymember_ro, 259 geosearch, \
                      260 geosearchstore, 261 fcall, 262 fcall_ro, 263 function|load, \
                      264 function|restore, 265 function|delete, 266 function|flush, \
                      267 function|list, 268 function|dump, 269 function|store, \
                      270 mirror|set, 271 mirror|end, 272 mirror|get, 273 xsetpending, \
                      274 raft|backedup";
    let fifth_set = "275 mirror|protect, 276 mirror|result, 277 proxy|open, 278 proxy|settle, \
                     279 proxy|release, 280 hgetdel, 281 hgetex, 282 hsetex, 283 increx, \
                     284 xdelex, 285 xackdel, 286 xnack, 287 xcfgset, 288 xidmprecord";
    let sixth_set = "289 script|reads, 290 config|events";
    let seventh_set = "291 upload|writes, 292 upload|grows";
    let (third_set, eighth_set) = (&third_set.join(", "), "293 acquire, 294 raft|store-fence");
    let tenth_set = "295 etcd|page, 296 etcd|read, 297 etcd|delete, 298 etcd|txn, 299 etcd|compact, \
                     300 etcd|grant, 301 etcd|revoke, 302 etcd|keepalive, 303 etcd|ttl, 304 etcd|leases";
    let all =
        [expected, third_set, fourth_set, fifth_set, sixth_set, seventh_set, eighth_set, tenth_set];
    assert_eq!(codes.join(", "), all.join(", "));
}

#[test]
fn specs_agree_with_their_handlers() {
    let rows = TABLE.all().flat_map(|row| std::iter::once(row).chain(row.subcommands));
    for row in rows {
        let (writes, reads) = match row.execution {
            Execution::Write { .. } => (true, false),
            Execution::Read { .. } => (false, true),
            Execution::Local | Execution::Node | Execution::Container => (false, false),
        };
        assert_eq!(row.flags.contains(Flags::WRITE), writes, "{}", row.name);
        assert_eq!(row.flags.contains(Flags::READONLY), reads, "{}", row.name);
        assert!(!row.flags.contains(Flags::DENYOOM) || row.is_write(), "{}", row.name);
        assert_eq!(row.name, row.name.to_ascii_lowercase());
        assert!(!row.summary.is_empty(), "{}", row.name);
        assert_eq!(row.keys.first == 0, row.keys.access.is_empty(), "{}", row.name);
        assert!(row.takes(row.arity.unsigned_abs() as usize), "{}", row.name);
        assert!(!row.takes(0), "{}", row.name);
    }
}

#[test]
fn resolve_rejects_oversized_key_in_any_position() {
    let long = vec![b'k'; limits::KEY_BYTES + 1];
    let longest = &long[1..];
    let resolved = |words: &[&[u8]]| {
        let mut bytes = Vec::new();
        for word in words {
            push_arg(&mut bytes, word);
        }
        TABLE.resolve(Args::new(words.len() as u32, &bytes)).map(|row| row.name)
    };
    assert_eq!(resolved(&[b"GET", &long]), Err(CommandError::KeyTooLong));
    assert_eq!(resolved(&[b"DEL", b"a", &long]), Err(CommandError::KeyTooLong));
    assert_eq!(resolved(&[b"MSET", b"a", b"1", &long, b"2"]), Err(CommandError::KeyTooLong));
    assert_eq!(resolved(&[b"MSET", b"a", &long, b"b", b"2"]), Ok("mset"));
    assert_eq!(resolved(&[b"SET", longest, &long]), Ok("set"));
}
