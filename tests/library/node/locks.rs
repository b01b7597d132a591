//! `ACQUIRE` on one node: its replies, its permissions, and coordination at the memory limit.

use super::server::Server;

const MIB: usize = 1 << 20;

/// Each line has a command and the start of its reply.
fn check(server: &mut Server, lines: &str) {
    for line in lines.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (command, expected) = line.split_once(" => ").unwrap();
        let reply = server.call(0, command);
        assert!(reply.starts_with(expected), "{command}: {reply}");
    }
}

fn used_bytes(server: &mut Server) -> usize {
    let info = server.operate("INFO memory");
    info.lines().find_map(|line| line.strip_prefix("used_memory_dataset:")?.parse().ok()).unwrap()
}

/// Sets the limit so that the store exceeds it by `bytes`.
fn exceed_limit(server: &mut Server, bytes: usize) {
    let limit = used_bytes(server) - bytes;
    server.operate(&format!("CONFIG SET maxmemory {limit}"));
}

fn large_store() -> Server {
    let mut server = Server::new();
    (0..5).for_each(|it| _ = server.operate(&format!("SETRANGE archive:{it} 7500000 x")));
    server
}

#[test]
fn invalid_arguments_get_an_error_without_waiting() {
    check(
        &mut Server::new(),
        &format!(
            "SET lock other => +OK
            ACQUIRE lock me => -ERR wrong number
            ACQUIRE lock me 0 => -ERR a lock needs PX or LEASE
            ACQUIRE lock me 0 PX => -ERR syntax
            ACQUIRE lock me 0 EX 5 => -ERR syntax
            ACQUIRE lock me 0 PX 5 PX 6 => -ERR syntax
            ACQUIRE lock me 0 PX 0 => -ERR invalid expire time
            ACQUIRE lock me 0 LEASE 0 => -ERR value is not an integer
            ACQUIRE lock me -1 PX 5 => -ERR timeout is negative
            ACQUIRE lock me PX 5 0 => -ERR timeout is not a float
            ACQUIRE lock {} 0 PX 5 => -ERR the owner must have 1 to 1024 bytes
            ACQUIRE free me 0 PX 9223372036854775807 => -ERR invalid expire time
            ACQUIRE free me 0 LEASE 5 => -NOLEASE
            RPUSH list a => :1
            ACQUIRE list me 0 PX 5 => -WRONGTYPE
            EXISTS free => :0",
            "x".repeat(1025)
        ),
    );
}

#[test]
fn lock_is_a_string_with_a_ttl_or_a_lease_and_does_not_wait_inside_other_commands() {
    let server = &mut Server::new();
    let first: u64 = server.call(0, "ACQUIRE timed me 0 PX 90000")[1..].trim().parse().unwrap();
    let [second, third] = [first + 1, first + 2];
    let lines = format!(
        "TTL timed => :90
        SET timed other NX => $-1
        ACQUIRE timed me 0 PX 90000 => :{first}
        ACQUIRE leased me 0 px 60000 lease 7 => :{second}
        TTL leased => :-1
        ACQUIRE second me 0 LEASE 7 => :{third}
        ACQUIRE leased me 0 LEASE 7 => :{second}
        EVAL return(redis.call('ACQUIRE','timed','other',0,'PX',5)) 0 => $-1
        EVAL return(redis.call('ACQUIRE','leased','me',0,'PX',5)) 0 => $-1
        LEASE REVOKE 7 => :2
        SELECT 1 => +OK
        ACQUIRE timed other 0 PX 5000 => :"
    );
    check(server, &lines);
}

#[test]
fn permissions_cover_the_key_the_lease_and_the_other_keys_of_the_lease() {
    for (rules, options, expected) in [
        ("~lock +acquire", "PX 5000", ":"),
        ("~lock +set +getrev", "PX 5000", ":"),
        ("~lock +set +getrev +lease", "PX 5000 LEASE 8", ":"),
        ("~* +acquire +lease|keepalive", "LEASE 7", ":"),
        ("~lock +set", "PX 5000", "-NOPERM"),
        ("~lock +set +getrev -acquire", "PX 5000", "-NOPERM"),
        ("~lock +@all -@blocking", "PX 5000", "-NOPERM"),
        ("%W~lock +@all", "PX 5000", "-NOPERM"),
        ("~other +@all", "PX 5000", "-NOPERM"),
        ("~lock +@all", "LEASE 7", "-NOPERM"),
        ("~* +acquire", "LEASE 7", "-NOPERM"),
        ("~* +acquire +lease|keepalive", "PX 5000 LEASE 8", "-NOPERM"),
    ] {
        let server = &mut Server::new();
        server.operate("ACQUIRE other me 0 PX 60000 LEASE 7");
        server.operate(&format!("ACL SETUSER cron on >secret {rules}"));
        check(server, "AUTH cron secret => +OK");
        let reply = server.call(0, &format!("ACQUIRE lock me 0 {options}"));
        assert!(reply.starts_with(expected), "{rules}, {options}: {reply}");
    }
}

#[test]
fn write_that_grows_nothing_runs_however_full_the_store_is() {
    for database in [0, 3] {
        let server = &mut large_store();
        check(server, &format!("SELECT {database} => +OK\nSET lock worker-1 => +OK"));
        exceed_limit(server, 34 * MIB);
        check(
            server,
            "SET lock worker-1 IFEQ worker-1 PX 30000 => +OK
            SET lock a-longer-owner NX PX 30000 => $-1
            SET lock a-longer-owner IFEQ other => $-1
            SETNX lock a-longer-owner => :0
            CAS lock other a-longer-owner => :0
            CAS lock worker-1 worker-2 PX 30000 => :1
            SETEX lock 30 worker-3 => +OK
            PSETEX lock 30000 worker-4 => +OK
            GETSET lock worker-5 => $8
            TXN IF VALUE lock worker-5 THEN 3 SET lock worker-6 ELSE 2 GET lock => *2
            SET lock a-longer-owner => -OOM
            SET lock a-longer-owner IFEQ worker-6 => -OOM
            CAS lock worker-6 a-longer-owner => -OOM
            SETEX lock 30 a-longer-owner => -OOM
            GETSET lock a-longer-owner => -OOM
            TXN THEN 2 DEL lock THEN 4 SET lock a-longer-owner NX => -OOM
            SET new a => -OOM
            SETNX new a => -OOM
            ACQUIRE new me 0 PX 5000 => -OOM
            STRLEN lock => :8",
        );
    }
}

#[test]
fn only_small_locks_use_the_reserve() {
    let server = &mut large_store();
    exceed_limit(server, 1);
    let large = "x".repeat(2048);
    check(
        server,
        &format!(
            "ACQUIRE a me 0 PX 86400000 => :
            ACQUIRE b me 0 PX 30000 LEASE 7 => :
            SET c me NX PX 30000 REV => :
            TXN IF MISSING d THEN 4 LEASE GRANT 30000 8 THEN 5 SET d me LEASE 8 => *2
            EXISTS d => :1
            SET e me NX => -OOM
            SET e me PX 30000 => -OOM
            SET e me NX EX 86400 => -OOM
            SET e {large} NX PX 30000 => -OOM
            SET e {large} LEASE 7 => -OOM
            TXN THEN 5 SET e me LEASE 7 THEN 3 RPUSH jobs a => -OOM
            MULTI => +OK
            SET e me NX PX 30000 => -OOM
            EXEC => -EXECABORT"
        ),
    );
}

#[test]
fn reserve_is_bounded_and_set_nx_cannot_use_it_up() {
    for (template, reserve) in
        [("SET key:# me NX PX 30000", 16 * MIB), ("ACQUIRE key:# me 0 PX 30000", 33 * MIB)]
    {
        let server = &mut large_store();
        exceed_limit(server, reserve - 10_000);
        let before = used_bytes(server);
        let mut is_refused =
            |it: &u32| server.call(0, &template.replace('#', &it.to_string())).starts_with("-OOM");
        let granted = (0..1000).find(|it| is_refused(it)).expect("the reserve ends");
        // The TTL of an `ACQUIRE` does not count, and takes less than its record.
        let most = before + if template.starts_with("SET") { 11_000 } else { 22_000 };
        assert!(granted > 20 && used_bytes(server) < most, "{template}: {granted}");
        let reply = server.call(0, "ACQUIRE lock me 0 PX 30000");
        assert_eq!(reply.starts_with(':'), template.starts_with("SET"), "{reply}");
    }
}

/// Caches `count` replies of 1 MiB in a new pooled session, as for a proxy's client that does not read.
fn cache_replies(server: &mut Server, count: u64) {
    let session = server.operate("PROXY OPEN");
    for number in 1..=count {
        let reply =
            server.operate(&format!("SESSION DO {} {number} 1 GET page", session[1..].trim()));
        assert!(reply.len() > MIB);
    }
}

#[test]
fn neither_ttls_nor_cached_replies_use_up_the_reserve() {
    for has_ttls in [false, true] {
        let server = &mut Server::with_config(
            "limits.max_memory = \"64MiB\"\nstorage.snapshot_log_bytes = \"1GiB\"",
        );
        server.operate(&format!("SET page {}", "x".repeat(MIB)));
        let key = |number: usize| format!("{number:032000}");
        let keys = (0..)
            .take_while(|it| server.call(0, &format!("SET {} 1", key(*it))) == "+OK\r\n")
            .count();
        if has_ttls {
            let replies = (0..keys).map(|it| server.call(0, &format!("EXPIRE {} 900", key(it))));
            let given = replies.filter(|reply| reply == ":1\r\n").count();
            assert!((1..keys / 2).contains(&given) && used_bytes(server) < 80 * MIB, "{given}");
        } else {
            (0..5).for_each(|_| cache_replies(server, 12));
            assert!(used_bytes(server) > 120 * MIB);
        }
        check(server, "SET more 1 => -OOM\nACQUIRE lock me 0 PX 5000 => :\nLEASE GRANT 5000 => :");
    }
}

#[test]
fn idle_cluster_frees_the_replies_that_no_proxy_has_released() {
    let server = &mut Server::new();
    server.operate(&format!("SET page {}", "x".repeat(MIB)));
    let data_bytes = used_bytes(server);
    [10, 1].into_iter().for_each(|count| cache_replies(server, count));
    // The single reply could be that of a blocking pop.
    for (seconds, mib) in [(110, 11), (15, 1), (3400, 1), (100, 0)] {
        (0..seconds * 10).for_each(|_| server.tick());
        assert_eq!((used_bytes(server) - data_bytes) / MIB, mib, "after {seconds} s more");
    }
}
