//! Malformed input and misbehaving clients on a real node's ports. Each such connection is closed
//! as Redis would close it or stays harmless, none of its input is executed, and the node keeps
//! serving other clients.

use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use raftkv_base::limits;
use raftkv_base::types::{
    Boot, CommandSet, Incarnation, Lineage, LogIndex, Nonce, RequestSeq, ServerId, SessionId,
};
use raftkv_proto::frame::{ClientTag, FrameKind, PREFACE, encode_frame};
use raftkv_proto::hello::{Hello, HelloRefused, Refusal, Role};
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};

use crate::common::cluster::WAIT_TIMEOUT;
use crate::common::{Client, Cluster, Options, Reply, eventually};

const SECOND: Duration = Duration::from_secs(1);

fn single(toml: &str) -> Cluster {
    Cluster::start_with(Options { nodes: 1, toml: toml.to_owned(), ..Options::default() })
}

fn connect(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream
}

/// Sends `input`, then reads until the server closes. A send error only means that the server has
/// already closed.
fn converse(address: &str, input: &[u8]) -> Vec<u8> {
    let mut stream = connect(address);
    let _ = stream.write_all(input);
    rest(&mut stream)
}

/// Reads until the server closes the connection. Panics if it stays open.
fn rest(stream: &mut TcpStream) -> Vec<u8> {
    let mut answer = Vec::new();
    match stream.read_to_end(&mut answer) {
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::ConnectionReset => {}
        Err(error) => panic!("the connection stays open: {error}"),
    }
    answer
}

/// Where a node's peers reach it.
fn peer_address(cluster: &Cluster, position: usize) -> String {
    let text = std::fs::read_to_string(&cluster.nodes[position].file).unwrap();
    let mut peers = text.lines().filter_map(|line| line.strip_prefix("peer = "));
    peers.nth(position).unwrap().trim_matches('"').to_owned()
}

fn status_kib(process_id: u32, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{process_id}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with(name)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Bytes of the value that [`with_a_large_value`] writes.
const LARGE_BYTES: usize = 1024 * 1024;

/// Starts one node with a large value in `big`. Also returns a client and the node's RSS in KiB.
fn with_a_large_value(toml: &str) -> (Cluster, Client, u64) {
    let cluster = single(toml);
    let mut client = cluster.client(0);
    assert_eq!(client.must(&["SET", "big", &"v".repeat(LARGE_BYTES)]), Reply::ok());
    let before = status_kib(cluster.nodes[0].process_id(), "VmRSS:");
    (cluster, client, before)
}

/// Panics if peak memory exceeded `before` KiB plus `outputs` full client output buffers.
fn assert_peak_within(cluster: &Cluster, before: u64, outputs: u64) {
    let peak = status_kib(cluster.nodes[0].process_id(), "VmHWM:");
    let bound = before + outputs * (limits::CLIENT_OUTPUT_BYTES as u64 / 1024);
    println!("{before} KiB before, {peak} KiB at the most");
    assert!(peak < bound, "{peak} KiB");
}

/// Hundredths of a second of processor time that a process has used.
fn cpu_ticks(process_id: u32) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{process_id}/stat")).unwrap();
    let fields: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
    fields[11..13].iter().map(|field| field.parse::<u64>().unwrap()).sum()
}

#[test]
fn malformed_resp_gets_redis_error_and_closes_connection() {
    let cluster = single("");
    let address = cluster.nodes[0].client.clone();
    let mut witness = cluster.client(0);
    let long_line = [b"a".repeat(limits::INLINE_BYTES + 1), b"\r\n".to_vec()].concat();
    let table: [(&[u8], &str); 23] = [
        (b"*2147483648\r\n", "-ERR Protocol error: invalid multibulk length\r\n"),
        (b"*+1\r\n", "-ERR Protocol error: invalid multibulk length\r\n"),
        (b"*01\r\n", "-ERR Protocol error: invalid multibulk length\r\n"),
        (b"*1\r\n$-1\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
        (b"*1\r\n$04\r\nPING\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
        (b"*1\r\n$536870913\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
        (
            b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$536870913\r\n",
            "-ERR Protocol error: invalid bulk length\r\n",
        ),
        (b"*1\r\n:4\r\n", "-ERR Protocol error: expected '$', got ':'\r\n"),
        (b"*1\r\n*1\r\n$4\r\nPING\r\n", "-ERR Protocol error: expected '$', got '*'\r\n"),
        (b"*1\r\n$4\r\nPINGxx", "-ERR Protocol error: expected CRLF after bulk\r\n"),
        (b"SET a \"b\r\n", "-ERR Protocol error: unbalanced quotes in request\r\n"),
        (&long_line, "-ERR Protocol error: too big inline request (at most 65536 bytes)\r\n"),
        (b"*0\r\n*-1\r\n\r\nPING\r\nQUIT\r\n", "+PONG\r\n+OK\r\n"),
        (b"QUIT\r\nSET evil 1\r\n", "+OK\r\n"),
        (
            b"PING\r\n*1\r\n:4\r\nSET evil 1\r\n",
            "+PONG\r\n-ERR Protocol error: expected '$', got ':'\r\n",
        ),
        (b"GET / HTTP/1.1\r\n\r\nSET evil 1\r\n", ""),
        (b"POST / HTTP/1.1\r\nHost: x\r\n\r\nSET evil 1\r\n", ""),
        (b"Host: x\r\nSET evil 1\r\n", ""),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", ""),
        (b"\x80\x81\x82\r\nSET evil 1\r\n", ""),
        (b"\xff\xfeQ\0U\0I\0T\0\n\0", "-ERR Protocol error: zero byte in inline request\r\n"),
        (b"\0RKX", ""),
        (b"\0RKV\x01\xff\xff\xff\xff\0\0\0\0\x01\0\0\0", ""),
    ];
    for (input, expected) in table {
        let answer = converse(&address, input);
        let answer = String::from_utf8_lossy(&answer);
        assert_eq!(answer, expected, "{}", input[..input.len().min(40)].escape_ascii());
        assert_eq!(witness.must(&["PING"]), Reply::Simple("PONG".to_owned()));
    }
    assert_eq!(witness.must(&["EXISTS", "evil"]), Reply::Integer(0), "no bad input was executed");
    // An oversized key gets an error, and the connection stays open.
    let key = "k".repeat(limits::KEY_BYTES + 1);
    let Reply::Error(text) = witness.must(&["SET", &key, "1"]) else { panic!("expected an error") };
    assert!(text.starts_with("ERR ") && text.len() < 300, "{text}");
    let Reply::Error(text) = witness.must(&["no\r\nsuch\x01", &key]) else {
        panic!("expected an error")
    };
    assert!(!text.contains(['\r', '\n', '\x01']) && text.len() < 500, "{text}");
}

#[test]
fn malformed_frames_close_client_connection_and_execute_nothing() {
    let cluster = single("");
    let address = cluster.nodes[0].client.clone();
    let greeting = |hello: &Hello| {
        let mut bytes = PREFACE.to_vec();
        encode_frame(FrameKind::Hello, 0, &mut bytes, |out| hello.encode(out));
        bytes
    };
    let request = |payload: &[u8]| {
        let mut bytes = greeting(&Hello::client());
        let tag = ClientTag { session: SessionId::ZERO, sequence: RequestSeq(1) };
        encode_frame(FrameKind::ClientRequest, 0, &mut bytes, |out| {
            tag.encode(out);
            out.extend_from_slice(payload);
        });
        bytes
    };
    let mut bad_sum = request(b"SET evil 1\r\n");
    *bad_sum.last_mut().unwrap() ^= 1;
    let unannounced = [PREFACE.to_vec(), bad_sum[greeting(&Hello::client()).len()..].to_vec()];
    let mut peers_frame = greeting(&Hello::client());
    encode_frame(FrameKind::Peer, 0, &mut peers_frame, |out| out.push(1));
    let other = Hello { cluster: "other".to_owned(), ..Hello::client() };
    for (what, input) in [
        ("a bad checksum", bad_sum),
        ("no hello", unannounced.concat()),
        ("a peer's frame", peers_frame),
        ("another cluster", greeting(&other)),
        ("a peer", greeting(&Hello { role: Role::Peer, ..Hello::client() })),
        ("half a command", request(b"*3\r\n$3\r\nSET\r\n$4\r\nevil\r\n")),
        ("two commands", request(b"SET evil 1\r\nSET evil 2\r\n")),
    ] {
        println!("{what}");
        converse(&address, &input);
    }
    assert_eq!(cluster.client(0).must(&["EXISTS", "evil"]), Reply::Integer(0));
}

#[test]
fn invalid_peer_connections_are_closed_counted_and_harmless() {
    let cluster = Cluster::start();
    cluster.wait_until_caught_up();
    let leader = cluster.wait_for_leader();
    let before = cluster.info(leader).unwrap();
    let own = ServerId(leader as u64 + 1);
    let other_id = ServerId(if own == ServerId(1) { 2 } else { 1 });
    let hello = Hello {
        role: Role::Peer,
        cluster: "main".to_owned(),
        sender: other_id,
        receiver: own,
        sender_incarnation: Incarnation(1),
        receiver_incarnation: Incarnation::ZERO,
        boot: Boot(u64::MAX),
        nonce: Nonce(1),
        membership_index: LogIndex(0),
        lineage: Lineage::ZERO,
        is_blank: false,
        command_set: CommandSet::PREVIOUS,
        introduction: None,
    };
    let framed = |kind: FrameKind, payload: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = PREFACE.to_vec();
        encode_frame(kind, 0, &mut bytes, |out| payload(out));
        bytes
    };
    let hello_frame = |hello: Hello| framed(FrameKind::Hello, &|out| hello.encode(out));
    let mut version = hello_frame(hello.clone());
    version[4] += 1;
    let mut protocol = Vec::new();
    hello.encode(&mut protocol);
    protocol[0] += 1;
    let mut bad_sum = hello_frame(hello.clone());
    *bad_sum.last_mut().unwrap() ^= 1;
    let header = |length: u32| {
        [&PREFACE[..], &length.to_le_bytes(), &[0; 4], &[FrameKind::Hello as u8, 0, 0, 0]].concat()
    };
    let refusal = HelloRefused { code: Refusal::LostDisk, text: "you lost it".to_owned() };
    let inputs = [
        ("random bytes", b"\x8f\x01\xfe\x00\x11\x9c".repeat(100)),
        ("a command", b"*1\r\n$4\r\nPING\r\n".to_vec()),
        ("length 0", header(0)),
        ("length 2^32-1", header(u32::MAX)),
        ("length over the limit", header(limits::FRAME_BYTES as u32 + 1)),
        ("a bad checksum", bad_sum),
        ("another frame version", version),
        ("another protocol version", framed(FrameKind::Hello, &|out| out.extend(&protocol))),
        ("another cluster", hello_frame(Hello { cluster: "other".to_owned(), ..hello.clone() })),
        ("another receiver", hello_frame(Hello { receiver: ServerId(99), ..hello.clone() })),
        ("no member", hello_frame(Hello { sender: ServerId(u64::MAX), ..hello.clone() })),
        ("itself", hello_frame(Hello { sender: own, ..hello.clone() })),
        ("another directory", hello_frame(hello.clone())),
        ("a client", hello_frame(Hello::client())),
        ("a message before the hello", framed(FrameKind::Peer, &|out| out.extend(&[0xff; 64]))),
        ("a refusal by a non-member", framed(FrameKind::HelloRefused, &|out| refusal.encode(out))),
        ("an empty hello", framed(FrameKind::Hello, &|out| out.push(0))),
    ];
    let count = inputs.len() as u64;
    for (what, input) in inputs {
        println!("{what}");
        converse(&peer_address(&cluster, leader), &input);
    }
    // A connection with a truncated frame closes when its sender does.
    let mut cut = connect(&peer_address(&cluster, leader));
    cut.write_all(&hello_frame(hello)[..20]).unwrap();
    cut.shutdown(Shutdown::Write).unwrap();
    rest(&mut cut);

    let name = "raft_peer_rejects";
    eventually("the refusals are counted", WAIT_TIMEOUT, || {
        (cluster.info_number(leader, name) >= before[name].parse::<u64>().unwrap() + count)
            .then_some(())
    });
    let after = cluster.info(leader).unwrap();
    for name in ["raft_role", "raft_term", "raft_leader_id", "raft_commit_index"] {
        assert_eq!(after[name], before[name], "{name}");
    }
}

/// `src/loop/clients_tests.rs` checks the moment at which they are closed.
#[test]
fn idle_and_trickling_clients_are_closed_by_idle_timeout() {
    let cluster = single("\n[client]\nidle_timeout_ms = 3000\n");
    let address = cluster.nodes[0].client.clone();
    let mut busy = cluster.client(0);
    let mut silent = connect(&address);
    let mut half_preface = connect(&address);
    half_preface.write_all(&PREFACE[..2]).unwrap();
    let mut dripping = connect(&address);
    let began = Instant::now();
    let mut is_closed = false;
    while !is_closed && began.elapsed() < WAIT_TIMEOUT {
        assert_eq!(busy.must(&["PING"]), Reply::Simple("PONG".to_owned()));
        is_closed = dripping.write_all(b"P").is_err();
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!(is_closed, "the trickling client is still connected");
    for stream in [&mut silent, &mut half_preface] {
        assert_eq!(rest(stream), b"");
    }
    assert_eq!(busy.must(&["PING"]), Reply::Simple("PONG".to_owned()));
}

#[test]
#[ignore = "slow"]
fn client_that_never_reads_uses_bounded_memory() {
    let (cluster, mut other, before) =
        with_a_large_value("[limits]\nmax_client_buffers = 100000000\n");
    // 1. The client keeps requesting large replies and never reads them.
    let mut deaf = connect(&cluster.nodes[0].client);
    deaf.set_write_timeout(Some(SECOND)).unwrap();
    let mut asked = 0;
    // Long commands, so that not all of them fit in the sockets' buffers.
    let requests = format!("MGET big {}\r\n", "k".repeat(4096)).repeat(10);
    while asked < 100_000 && deaf.write_all(requests.as_bytes()).is_ok() {
        asked += 10;
        if asked % 100 == 0 {
            assert_eq!(other.must(&["PING"]), Reply::Simple("PONG".to_owned()));
        }
    }
    // 2. Commands beyond the budget were discarded, and the client gets an error once it reads.
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(deaf)).map(Result::unwrap);
    let error = lines.find(|line| line.starts_with('-')).expect("all commands were accepted");
    assert!(error.contains("max_client_buffers"), "{error}");
    assert_peak_within(&cluster, before, 3);
    // 3. Other clients are still served.
    assert_eq!(other.must(&["STRLEN", "big"]), Reply::Integer(LARGE_BYTES as i64));
}

#[test]
fn burst_of_large_reads_uses_bounded_memory() {
    let (cluster, mut other, before) = with_a_large_value("");
    // 1. A few kilobytes of commands yield a gibibyte of replies, produced as the client reads
    //    them.
    let reads = b"GET big\r\n".repeat(1000);
    let mut greedy = connect(&cluster.nodes[0].client);
    greedy.write_all(&reads).unwrap();
    assert_eq!(other.must(&["PING"]), Reply::Simple("PONG".to_owned()));
    let length = (format!("${LARGE_BYTES}\r\n\r\n").len() + LARGE_BYTES) as u64 * 1000;
    let taken = std::io::copy(&mut greedy.take(length), &mut std::io::sink());
    assert_eq!(taken.expect("the connection stays open"), length);
    // 2. After a write they are part of its entry and cannot wait: the excess becomes errors.
    let mut greedy = connect(&cluster.nodes[0].client);
    greedy.write_all(&[&b"SET a 1\r\n"[..], &reads, b"SET done 1\r\n"].concat()).unwrap();
    eventually("the pipeline has run", WAIT_TIMEOUT, || {
        (other.must(&["EXISTS", "done"]) == Reply::Integer(1)).then_some(())
    });
    greedy.write_all(b"QUIT\r\n").unwrap();
    let replies = String::from_utf8(rest(&mut greedy)).unwrap();
    assert_eq!(replies.matches('$').count() + replies.matches("-ERR reply dropped").count(), 1000);
    assert!(replies.ends_with("+OK\r\n+OK\r\n"));
    assert_eq!(other.must(&["PING"]), Reply::Simple("PONG".to_owned()));
    assert_peak_within(&cluster, before, 4);
}

#[test]
#[ignore = "slow"]
fn commands_after_a_blocked_write_stay_in_the_socket_buffer() {
    let toml = "[client]\nrequest_timeout_ms = 5000\n".to_owned();
    let mut cluster = Cluster::start_with(Options { toml, ..Options::default() });
    let leader = cluster.wait_for_leader();
    for other in cluster.others(leader) {
        cluster.kill(other);
    }
    // Send a write that cannot commit, then as many cheap commands as the connection accepts.
    let process_id = cluster.nodes[leader].process_id();
    let before = status_kib(process_id, "VmRSS:");
    let mut stream = connect(&cluster.nodes[leader].client);
    stream.set_write_timeout(Some(SECOND)).unwrap();
    stream.write_all(b"SET a 1\r\n").unwrap();
    let pings = b"PING\r\n".repeat(10_000);
    let mut sent = 0;
    while sent < 500 && stream.write_all(&pings).is_ok() {
        sent += 1;
    }
    let after = status_kib(process_id, "VmRSS:");
    println!("{sent} times {} bytes sent; {before} KiB before, {after} KiB after", pings.len());
    assert!(sent < 500, "the node read all input");
    assert!(after < before + 32 * 1024, "{after} KiB");
    // Replies start, in order, once the write times out. A leader without a majority holds writes.
    let mut replies = BufReader::new(&stream).lines().map(Result::unwrap);
    let refusal = replies.next().unwrap();
    assert!(refusal.starts_with("-LOADING "), "{refusal}");
    assert!(refusal.ends_with("the command was not executed"), "{refusal}");
    assert_eq!(replies.next().unwrap(), "+PONG");
    // With one more node, a logged write would make this node the leader and then commit.
    cluster.restart((leader + 1) % 3);
    let elected = cluster.wait_for_leader();
    assert_eq!(cluster.client(elected).must(&["GET", "a"]), Reply::Nil);
}

#[test]
#[ignore = "slow"]
fn ten_thousand_idle_clients_use_little_memory_and_no_cpu() {
    // As many as the descriptor limit allows, up to slightly under the default client limit.
    let limit = getrlimit(Resource::Nofile);
    let allowed = limit.maximum.unwrap_or(20_000).min(20_000);
    setrlimit(Resource::Nofile, Rlimit { current: Some(allowed), maximum: limit.maximum }).unwrap();
    let count = (limits::CLIENTS - 16).min(allowed as usize - 512);
    let cluster = single("");
    let process_id = cluster.nodes[0].process_id();
    let mut witness = cluster.client(0);
    let before = status_kib(process_id, "VmRSS:");
    let mut idle: Vec<Client> = (0..count).map(|_| cluster.client(0)).collect();
    // Send one command on each connection so that its buffers have been allocated.
    for client in &mut idle {
        assert_eq!(client.must(&["PING"]), Reply::Simple("PONG".to_owned()));
    }
    let after = status_kib(process_id, "VmRSS:");
    let each = (after - before) * 1024 / count as u64;
    println!("{count} connections: {before} KiB before, {after} KiB after, {each} bytes each");
    assert!(each < 4096, "{each} bytes for each connection");
    let ticks = cpu_ticks(process_id);
    std::thread::sleep(2 * SECOND);
    let used = cpu_ticks(process_id) - ticks;
    println!("{used} hundredths of a second used in two");
    assert!(used <= 20, "{used} hundredths of a second of CPU in two idle seconds");
    assert_eq!(witness.must(&["SET", "a", "1"]), Reply::ok());
}

#[test]
#[ignore = "slow"]
fn node_keeps_serving_when_file_descriptors_run_out() {
    let shell = "ulimit -n 64; exec \"$@\"";
    let wrapper: Vec<String> = ["sh", "-c", shell, "sh"].map(str::to_owned).to_vec();
    let cluster =
        Cluster::start_with(Options { nodes: 1, wrappers: vec![wrapper], ..Options::default() });
    let process_id = cluster.nodes[0].process_id();
    let mut witness = cluster.client(0);
    assert_eq!(witness.must(&["SET", "n", "0"]), Reply::ok());
    for round in 0..2 {
        // 1. Idle connections to the peer port use up all descriptors.
        let peer_port = peer_address(&cluster, 0);
        let idle_peers: Vec<TcpStream> = (0..80).map(|_| connect(&peer_port)).collect();
        eventually("descriptors run out", WAIT_TIMEOUT, || {
            let open = std::fs::read_dir(format!("/proc/{process_id}/fd")).unwrap().count();
            (open >= 63).then_some(())
        });
        // 2. The node serves existing clients and does not spin.
        let ticks = cpu_ticks(process_id);
        let began = Instant::now();
        while began.elapsed() < SECOND {
            assert_eq!(witness.must(&["INCR", "n"]).number().map(|n| n > round), Some(true));
            std::thread::sleep(Duration::from_millis(50));
        }
        let used = cpu_ticks(process_id) - ticks;
        assert!(used < 30, "{used} hundredths of a second in one");
        // 3. Once those connections close, new clients are served.
        drop(idle_peers);
        eventually("a new client is served", WAIT_TIMEOUT, || {
            let mut client = Client::connect(&cluster.nodes[0].client).ok()?;
            client.call(&["PING"]).ok()
        });
    }
    // 4. Clients alone never use the last descriptors; excess clients get an error.
    let many: Vec<TcpStream> = (0..80).map(|_| connect(&cluster.nodes[0].client)).collect();
    let mut last = many.last().unwrap();
    let mut line = Vec::new();
    last.read_to_end(&mut line).unwrap();
    assert_eq!(line, b"-ERR max number of clients reached\r\n");
    let open = std::fs::read_dir(format!("/proc/{process_id}/fd")).unwrap().count();
    assert!(open < 64, "{open} are open");
    assert_eq!(witness.must(&["SET", "a", "1"]), Reply::ok());
}

#[test]
fn pipelined_megabyte_values_are_answered_in_order() {
    // As client libraries do it: everything is written before the first reply is read.
    let cluster = Cluster::start();
    let value = "v".repeat(1024 * 1024);
    let mut commands = Vec::new();
    for number in 0..12 {
        commands.push(vec!["SET".to_owned(), format!("k{number}"), format!("{number}{value}")]);
        commands.push(vec!["GET".to_owned(), format!("k{number}")]);
    }
    for position in 0..3 {
        let replies = cluster.client(position).pipeline(&commands).unwrap();
        for (number, pair) in replies.chunks(2).enumerate() {
            assert_eq!(pair[0], Reply::ok());
            assert_eq!(pair[1].text().len(), value.len() + number.to_string().len());
        }
    }
}

#[test]
fn second_signal_aborts_a_slow_shutdown() {
    let mut cluster = Cluster::start();
    let leader = cluster.wait_for_leader();
    for other in cluster.others(leader) {
        cluster.kill(other);
    }
    // Leave a write uncommitted so that shutdown waits for it.
    let mut client = cluster.client(leader);
    client.send(&["SET", "a", "1"]).unwrap();
    cluster.nodes[leader].signal(Signal::TERM);
    eventually("shutdown has begun", WAIT_TIMEOUT, || {
        cluster.nodes[leader].logged().contains("shutdown requested").then_some(())
    });
    cluster.nodes[leader].signal(Signal::INT);
    let status = cluster.nodes[leader].wait(WAIT_TIMEOUT);
    assert_eq!(status.code(), Some(1), "a shutdown that runs to its end exits with 0");
    assert!(cluster.nodes[leader].logged().contains("second signal"));
}
