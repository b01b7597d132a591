//! Replays the committed corpus of the fuzz target `etcd_api`, and variations of its seeds.

#[path = "../../../fuzz/checks/etcd_api.rs"]
mod checks;

use raftkv_kv::rng::Rng;

use super::corpus::{self, Seeds};

fn calls(format: u8, requests: &[(&str, &[u8])]) -> Vec<u8> {
    let selector = |path| checks::PATHS.iter().position(|it| *it == path).unwrap() as u8 | format;
    let parts = requests.iter().map(|(path, request)| [&[selector(*path)], *request].concat());
    parts.collect::<Vec<_>>().join(&checks::SEPARATOR)
}

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
}

fn grpc(stream: u8, method: &str, message: &[u8]) -> Vec<u8> {
    let path = format!("/etcdserverpb.KV/{method}");
    let head = [
        b"\x83\x86\x04",
        &[path.len() as u8][..],
        path.as_bytes(),
        b"\x0f\x10\x10application/grpc",
    ];
    let body = [&[0, 0, 0, 0, message.len() as u8], message].concat();
    [frame(1, 4, stream, &head.concat()), frame(0, 1, stream, &body)].concat()
}

/// Each with the number of its commands that succeed.
fn seeds() -> Vec<(&'static str, Vec<u8>, usize)> {
    let json: [(&str, &[u8]); 8] = [
        ("lease/grant", br#"{"TTL":5,"ID":"7"}"#),
        ("kv/put", br#"{"key":"YQ==","value":"MQ==","lease":7}"#),
        ("lock/lock", br#"{"name":"bA==","lease":7}"#),
        ("kv/txn", br#"{"compare":[{"key":"YQ==","target":"MOD","result":"GREATER","modRevision":1}],"success":[{"request_txn":{"success":[{"request_put":{"key":"Yg=="}}]}},{"request_range":{"key":"AA==","range_end":"AA=="}}]}"#),
        ("kv/range", br#"{"key":"AA==","range_end":"AA==","sort_order":"DESCEND","limit":2}"#),
        ("lease/revoke", br#"{"ID":7}"#),
        ("kv/compaction", br#"{"revision":3}"#),
        ("kv/range", br#"{"key":"AA==","range_end":"AA==","revision":3}"#),
    ];
    let (put, all) = (b"\x0a\x02a\x00\x12\x01v", b"\x0a\x01\x00\x12\x01\x00\x18\x01");
    let protobuf: [(&str, &[u8]); 4] = [
        ("kv/put", put),
        ("kv/range", all),
        ("kv/txn", b"\x0a\x05\x1a\x01b\x08\x00\x12\x07\x12\x05\x0a\x01b\x20\x01"),
        ("kv/deleterange", all),
    ];
    let preface = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(4, 0, 0, b"")].concat();
    let reads = [
        preface,
        grpc(1, "Put", put),
        [grpc(3, "Range", all), grpc(5, "DeleteRange", all)].concat(),
    ];
    let post = b"POST /v3/kv/put HTTP/1.1\r\nContent-Length: 14\r\n\r\n{\"key\":\"YQ==\"}";
    vec![
        ("json", calls(0x10, &json), 9),
        ("protobuf", calls(0, &protobuf), 4),
        ("grpc", reads.join(&checks::SEPARATOR), 3),
        ("gateway", post.repeat(2), 2),
    ]
}

#[test]
fn etcd_api_corpus_holds() {
    let seeds: Seeds = seeds().into_iter().map(|(name, input, _)| (name, input)).collect();
    corpus::replay("etcd_api", &seeds, 4, checks::check);
}

#[test]
fn the_seeds_reach_the_store_and_survive_damage() {
    let rng = Rng::new(1);
    for (name, input, commands) in seeds() {
        assert_eq!(checks::run(&input), commands, "{name}");
        for _ in 0..300 {
            let mut damaged = input.clone();
            damaged[rng.draw() as usize % input.len()] ^= 1 << (rng.draw() % 8);
            checks::check(&damaged);
        }
    }
}
