//! Client connections over real sockets: limits, half-closes and idle timeouts. The tests write the
//! replies themselves, without a node.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::time::Duration;

use mio::{Events, Poll};
use raftkv_node::Request;
use raftkv_proto::reply::OVER_LARGE_MEMORY;

use super::*;

#[path = "handshakes_tests.rs"]
mod handshakes;

const FIRST_TOKEN: usize = 100;

/// A few connections and the poll they are registered with.
struct Bench {
    poll: Poll,
    events: Events,
    listener: TcpListener,
    clients: Clients,
    scratch: Vec<u8>,
    now: Instant,
}

impl Bench {
    fn new(max_clients: usize, idle_timeout: Duration) -> Bench {
        let mut config = Settings::default();
        (config.client.idle_timeout, config.limits.max_clients) = (idle_timeout, max_clients);
        Bench {
            poll: Poll::new().unwrap(),
            events: Events::with_capacity(64),
            listener: TcpListener::bind("127.0.0.1:0").unwrap(),
            clients: Clients::new(&config, Hello::client(), FIRST_TOKEN),
            scratch: vec![0; limits::READ_SCRATCH_BYTES],
            now: Instant(1),
        }
    }

    /// Returns the client's socket, and its ID unless it was refused.
    fn connect(&mut self) -> (std::net::TcpStream, Option<ClientId>) {
        self.connect_to(Port::Client)
    }

    fn connect_to(&mut self, port: Port) -> (std::net::TcpStream, Option<ClientId>) {
        let outer = std::net::TcpStream::connect(self.listener.local_addr().unwrap()).unwrap();
        outer.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let (inner, address) = self.listener.accept().unwrap();
        inner.set_nonblocking(true).unwrap();
        let stream = TcpStream::from_std(inner);
        let admitted = self.clients.admit(port, stream, address, self.poll.registry(), self.now);
        (outer, admitted.map(|(id, _)| id))
    }

    /// Polls and reads until `count` commands have arrived, or for a while if `count` is 0.
    fn commands(&mut self, count: usize) -> Requests {
        let mut requests = Requests::default();
        for _ in 0..100 {
            self.poll(Duration::from_millis(2));
            self.read(&mut requests);
            if count > 0 && requests.len() >= count {
                break;
            }
        }
        requests
    }

    fn poll(&mut self, timeout: Duration) {
        self.poll.poll(&mut self.events, Some(timeout)).unwrap();
        for event in &self.events {
            self.clients.on_event(event.token().0 - FIRST_TOKEN, event);
        }
    }

    fn read(&mut self, requests: &mut Requests) {
        let Bench { clients, now, scratch, .. } = self;
        clients.read_queries(*now, scratch, requests, false, |_| true, |_, _, _| usize::MAX);
    }

    fn answer(&mut self, id: ClientId, reply: Reply) {
        self.clients.reply(id, Protocol::Resp2, reply, Instant::ZERO);
        self.flush();
    }

    fn flush(&mut self) {
        self.clients.flush(self.now, self.poll.registry());
    }

    fn gone(&mut self) -> Vec<ClientId> {
        let mut gone = Vec::new();
        self.clients.remove_gone(&Requests::default(), (self.poll.registry(), self.now), |id| {
            gone.push(id)
        });
        gone
    }
}

#[test]
fn half_closed_client_gets_its_replies_before_the_close() {
    // 1. `printf ... | nc`: two commands, and the sending side is closed.
    let mut bench = Bench::new(10, Duration::ZERO);
    let (mut outer, id) = bench.connect();
    let id = id.unwrap();
    outer.write_all(b"SET a 1\r\nGET a\r\n").unwrap();
    outer.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(bench.commands(2).len(), 2);
    bench.commands(0);
    bench.flush();
    assert_eq!(bench.gone(), [], "two replies are owed");

    // 2. The connection ends only after the second reply.
    bench.answer(id, Reply::OK);
    assert_eq!(bench.gone(), []);
    bench.answer(id, Reply::Integer(1));
    assert_eq!(bench.gone(), [id]);

    // 3. Both replies arrive, and the connection closes without a reset.
    let mut replies = String::new();
    outer.read_to_string(&mut replies).unwrap();
    assert_eq!(replies, "+OK\r\n:1\r\n");
}

#[test]
fn client_over_the_limit_is_refused_and_free_slots_are_reused() {
    let mut bench = Bench::new(1, Duration::ZERO);
    let (first, id) = bench.connect();
    let (mut second, refused) = bench.connect();
    bench.commands(0);
    let later = bench.now.after(raftkv_commands::reserve::PATIENCE);
    bench.clients.sweep(later, |_| false, |_| true, |_| false);
    assert_eq!(bench.gone(), [refused.unwrap()]);
    let mut refusal = String::new();
    second.read_to_string(&mut refusal).unwrap();
    assert_eq!(refusal, "-ERR max number of clients reached\r\n");

    drop(first);
    bench.commands(0);
    bench.flush();
    assert_eq!(bench.gone(), [id.unwrap()]);
    let (_third, next) = bench.connect();
    let (id, next) = (id.unwrap(), next.unwrap());
    assert_eq!(next.slot, id.slot);
    assert!(next.generation > id.generation, "a reused slot has a new generation");
}

#[test]
fn client_that_does_not_read_is_paused_and_past_the_limit_cut_off() {
    // 1. Replies pile up beyond what the kernel takes: its commands stay in the socket.
    let mut bench = Bench::new(10, Duration::ZERO);
    let (mut outer, id) = bench.connect();
    let id = id.unwrap();
    outer.write_all(b"GET a\r\n".repeat(16).as_slice()).unwrap();
    assert_eq!(bench.commands(16).len(), 16);
    let reply = Reply::Bulk(vec![b'x'; limits::VALUE_BYTES].into());
    for _ in 0..3 {
        bench.answer(id, reply.clone());
    }
    outer.write_all(b"PING\r\n").unwrap();
    assert_eq!(bench.commands(0).len(), 0);

    // 2. Once the client reads, its commands resume.
    let mut taken = vec![0; 3 * (limits::VALUE_BYTES + "$8388608\r\n\r\n".len())];
    let reader = std::thread::spawn(move || {
        outer.read_exact(&mut taken).unwrap();
        outer
    });
    let mut resumed = 0;
    while resumed == 0 || !reader.is_finished() {
        resumed += bench.commands(0).len();
        bench.flush();
    }
    let _outer = reader.join().unwrap();
    assert_eq!(resumed, 1);

    // 3. It stops reading for good, and the buffer budget evicts it.
    bench.clients.ledger().budget_bytes = limits::CLIENT_OUTPUT_BYTES;
    for _ in 0..13 {
        bench.answer(id, reply.clone());
        bench.clients.enforce_budget(Instant::ZERO);
    }
    assert_eq!(bench.gone(), [id]);
}

#[test]
fn declared_lengths_share_the_large_budget_until_their_clients_leave() {
    let mut bench = Bench::new(10, Duration::ZERO);
    bench.clients.ledger().large.sizes = limits::Sizes::largest();
    bench.clients.ledger().large.budget_bytes = 100_000_000;
    let mut clients = [bench.connect(), bench.connect()];
    for (outer, _) in &mut clients {
        outer.write_all(b"*1\r\n$60000000\r\n").unwrap();
    }
    let requests = bench.commands(1);
    assert_eq!(requests.len(), 1);
    assert_eq!(requests.get(0).unwrap().1, Request::Refused(OVER_LARGE_MEMORY));
    assert_eq!(bench.clients.ledger().large.largest_command_bytes(), 60_000_004);

    drop(clients);
    bench.commands(0);
    bench.flush();
    assert_eq!(bench.clients.ledger().large.largest_command_bytes(), 0);
}

#[test]
fn large_output_is_neither_dropped_nor_evicted_while_its_budget_lasts() {
    let value = Bytes::from(vec![0_u8; limits::LARGE_VALUE_BYTES]);
    let mut bench = Bench::new(10, Duration::ZERO);
    bench.clients.ledger().budget_bytes = limits::CLIENT_BUFFERS_BYTES_MIN as usize;
    bench.clients.ledger().large.budget_bytes = 4 * value.len();

    // 1. A message counts once for all of its subscribers, which leaves space for three replies.
    let subscribers: Vec<_> = (0..5).map(|_| bench.connect()).collect();
    for (_, id) in &subscribers {
        bench.clients.push(id.unwrap(), &value, bench.now);
    }
    let (mut outer, id) = bench.connect();
    let id = id.unwrap();
    outer.write_all(b"LPOP a\r\n".repeat(3).as_slice()).unwrap();
    assert_eq!(bench.commands(3).len(), 3);
    for _ in 0..3 {
        bench.clients.reply(id, Protocol::Resp2, Reply::Bulk(value.clone()), bench.now);
        bench.clients.enforce_budget(bench.now);
    }
    assert_eq!(bench.gone(), []);
    assert_eq!(bench.clients.ledger().used_bytes(), 3 * "$67108864\r\n\r\n".len());

    // 2. Beyond both budgets, the largest consumer is evicted.
    bench.clients.ledger().large.budget_bytes = 3 * value.len();
    bench.clients.enforce_budget(bench.now);
    assert_eq!((bench.gone(), bench.clients.ledger().used_bytes()), (vec![id], 0));
}

#[test]
fn large_command_loses_its_reservation_only_when_it_stalls() {
    let mut bench = Bench::new(10, Duration::ZERO);
    bench.clients.ledger().large.sizes = limits::Sizes::largest();
    bench.clients.ledger().large.budget_bytes = 100_000_000;
    let (mut outer, id) = bench.connect();
    outer.set_nodelay(true).unwrap();
    outer.write_all(b"*1\r\n$60000000\r\n").unwrap();
    // A trickled byte is no progress.
    for (bytes, is_closed) in [(4096, false), (4096, false), (1, true)] {
        outer.write_all(&vec![0; bytes]).unwrap();
        bench.commands(0);
        bench.now = bench.now.after(Duration::from_secs(20));
        bench.clients.sweep(bench.now, |_| false, |_| true, |_| false);
        assert_eq!(bench.gone().pop(), id.filter(|_| is_closed));
        assert_eq!(bench.clients.ledger().large.largest_command_bytes() == 0, is_closed);
    }
}

#[test]
fn reader_of_a_popped_element_is_evicted_only_if_it_stalls_while_others_wait() {
    let value = Bytes::from(vec![0_u8; limits::LARGE_VALUE_BYTES]);
    let mut bench = Bench::new(10, Duration::ZERO);
    bench.clients.ledger().budget_bytes = limits::CLIENT_BUFFERS_BYTES_MIN as usize;
    let mut clients = [bench.connect(), bench.connect()];
    let [worker, other] = [0, 1].map(|at: usize| clients[at].1.unwrap());
    clients[0].0.write_all(b"LPOP a\r\n").unwrap();
    clients[1].0.write_all(b"GET b\r\n").unwrap();
    assert_eq!(bench.commands(2).len(), 2);

    // 1. The worker has the larger reply, but the other client has no reservation.
    bench.clients.ledger().large.set_spare(0, std::iter::once((worker, value.len())));
    assert_eq!(bench.clients.ledger().pause_bytes(worker), 0);
    bench.answer(worker, Reply::Bulk(value.clone()));
    bench.answer(other, Reply::Bulk(value.slice(..40 << 20)));
    bench.clients.enforce_budget(bench.now);
    assert_eq!(bench.gone(), [other]);

    // 2. It may read slowly while others wait, and may stall while none does.
    let sweep = |bench: &mut Bench, others_wait: bool| {
        bench.now = bench.now.after(limits::LARGE_OUTPUT_STALL);
        bench.clients.sweep(bench.now, |_| false, |_| true, |_| others_wait);
        bench.gone()
    };
    for _ in 0..3 {
        let written = bench.clients.stats().output_bytes;
        while bench.clients.stats().output_bytes == written {
            clients[0].0.read_exact(&mut [0; 4096]).unwrap();
            bench.clients.flush_client(worker, bench.now, bench.poll.registry());
        }
        assert_eq!(sweep(&mut bench, true), []);
    }
    assert_eq!(sweep(&mut bench, false), []);
    assert_eq!(sweep(&mut bench, true), [worker]);
}

#[test]
fn closing_client_does_not_time_out_while_it_reads() {
    // 1. QUIT after a reply that is larger than the socket buffer.
    let mut bench = Bench::new(10, Duration::ZERO);
    let (mut outer, id) = bench.connect();
    let id = id.unwrap();
    outer.write_all(b"GET a\r\nQUIT\r\n").unwrap();
    assert_eq!(bench.commands(2).len(), 2);
    let reply = Reply::Bulk(vec![b'x'; limits::VALUE_BYTES].into());
    for _ in 0..2 {
        bench.clients.reply(id, Protocol::Resp2, reply.clone(), Instant::ZERO);
    }
    bench.clients.close(id, bench.now);
    bench.flush();

    // 2. The client reads a little each second and gets everything, however long that takes. The
    // connection may be removed once the kernel has all of the output.
    let mut left = 2 * (limits::VALUE_BYTES + "$8388608\r\n\r\n".len());
    let mut chunk = vec![0; 2 * 1024 * 1024];
    while left > 0 {
        let wanted = left.min(chunk.len());
        outer.read_exact(&mut chunk[..wanted]).unwrap();
        left -= wanted;
        bench.commands(0);
        bench.flush();
        bench.now = bench.now.after(Duration::from_secs(1));
        bench.clients.sweep(bench.now, |_| false, |_| true, |_| false);
        bench.gone();
    }

    // 3. A client that stops reading times out.
    let (outer, id) = bench.connect();
    let (mut outer, id) = (outer, id.unwrap());
    outer.write_all(b"GET a\r\nQUIT\r\n").unwrap();
    assert_eq!(bench.commands(2).len(), 2);
    bench.clients.reply(id, Protocol::Resp2, reply.clone(), Instant::ZERO);
    bench.clients.close(id, bench.now);
    bench.flush();
    bench.gone();
    bench.now = bench.now.after(limits::CLIENT_CLOSE_TIMEOUT);
    bench.clients.sweep(bench.now, |_| false, |_| true, |_| false);
    assert_eq!(bench.gone(), [id]);
}

#[test]
fn idle_clients_are_closed_even_if_they_trickle_bytes() {
    let idle = Duration::from_secs(10);
    let mut bench = Bench::new(10, idle);
    let (mut dripping, dripping_id) = bench.connect();
    let (mut busy, busy_id) = bench.connect();
    let (mut waiting, _) = bench.connect();
    waiting.write_all(b"GET a\r\n").unwrap();
    assert_eq!(bench.commands(1).len(), 1);

    // 1. Just before the timeout, one client sends a command and another sends a single byte.
    bench.now = Instant(1).after(idle - Duration::from_secs(1));
    dripping.write_all(b"P").unwrap();
    busy.write_all(b"PING\r\n").unwrap();
    assert_eq!(bench.commands(0).len(), 1);
    bench.answer(busy_id.unwrap(), Reply::Simple("PONG"));
    bench.clients.sweep(bench.now, |_| false, |_| true, |_| false);
    assert_eq!(bench.gone(), []);

    // 2. The client without a complete command times out; the one awaiting a reply does not.
    bench.now = Instant(1).after(idle);
    bench.clients.sweep(bench.now, |_| false, |_| true, |_| false);
    assert_eq!(bench.gone(), [dripping_id.unwrap()]);

    // 3. A subscriber is never idle.
    bench.now = Instant(1).after(3 * idle);
    bench.clients.sweep(bench.now, |id| Some(id) == busy_id, |_| true, |_| false);
    assert_eq!(bench.gone(), []);
    bench.now = bench.now.after(limits::SWEEP_INTERVAL);
    bench.clients.sweep(bench.now, |_| false, |_| true, |_| false);
    assert_eq!(bench.gone(), [busy_id.unwrap()]);
}

#[test]
fn replies_go_out_before_pushes_and_each_turn_pushes_to_some() {
    let mut bench = Bench::new(1000, Duration::ZERO);
    let watchers: Vec<_> =
        (0..2 * limits::PUSH_FLUSH_CLIENTS + 1).map(|_| bench.connect()).collect();
    let (mut asker, asker_id) = bench.connect();
    asker.write_all(b"PING\r\n").unwrap();
    assert_eq!(bench.commands(1).len(), 1);
    let has_received = |watcher: &std::net::TcpStream| {
        let has_input = |()| watcher.peek(&mut [0]).is_ok();
        watcher.set_nonblocking(true).map(has_input).unwrap()
    };

    // 1. Every watcher gets a push message, then another client gets a reply and a push message.
    let last = watchers.len() - 1;
    for (_, id) in &watchers {
        bench.clients.push(id.unwrap(), &"+told\r\n".into(), bench.now);
    }
    bench.clients.reply(asker_id.unwrap(), Protocol::Resp2, Reply::Simple("PONG"), Instant::ZERO);
    bench.clients.push(asker_id.unwrap(), &"+and told\r\n".into(), bench.now);
    bench.flush();
    let mut answer = [0; 18];
    asker.read_exact(&mut answer).unwrap();
    assert_eq!(&answer, b"+PONG\r\n+and told\r\n", "one client's output stays in order");
    let received = |range: std::ops::Range<usize>| {
        watchers[range].iter().filter(|(watcher, _)| has_received(watcher)).count()
    };
    assert_eq!(received(0..last + 1), limits::PUSH_FLUSH_CLIENTS, "some of them in this turn");
    assert!(bench.clients.has_unflushed(), "the rest makes another turn due");

    // 2. Watchers are flushed in order, and a further push does not change their position.
    bench.clients.push(watchers[last].1.unwrap(), &"+more\r\n".into(), bench.now);
    bench.clients.push(watchers[0].1.unwrap(), &"+more\r\n".into(), bench.now);
    bench.flush();
    assert_eq!(received(0..last), 2 * limits::PUSH_FLUSH_CLIENTS);
    bench.flush();
    assert!(!bench.clients.has_unflushed());
    let mut messages = [0; 14];
    let mut watcher = &watchers[last].0;
    watcher.set_nonblocking(false).unwrap();
    watcher.read_exact(&mut messages).unwrap();
    assert_eq!(&messages, b"+told\r\n+more\r\n");
}

#[test]
fn each_turn_flushes_a_bounded_number_of_clients_in_order() {
    // 1. One client more than a turn can flush is answered, and another is closed.
    let most = limits::FLUSHED_CLIENTS;
    let mut bench = Bench::new(2 * most, Duration::ZERO);
    let mut clients: Vec<_> = (0..most + 2).map(|_| bench.connect()).collect();
    let (closed, closed_id) = clients.pop().unwrap();
    for (outer, _) in &mut clients {
        outer.write_all(b"PING\r\n").unwrap();
    }
    assert_eq!(bench.commands(most + 1).len(), most + 1);
    for (_, id) in &clients {
        bench.clients.reply(id.unwrap(), Protocol::Resp2, Reply::Simple("PONG"), Instant::ZERO);
    }
    bench.clients.close(closed_id.unwrap(), bench.now);

    // 2. The last two wait for the next turn, which is due at once and also delays a shutdown.
    bench.flush();
    let has_received = |outer: &std::net::TcpStream| {
        outer.set_nonblocking(true).unwrap();
        outer.peek(&mut [0]).is_ok()
    };
    let received = clients.iter().filter(|(outer, _)| has_received(outer)).count();
    assert_eq!(received, most);
    assert!(bench.clients.has_unflushed() && !bench.clients.all_flushed());
    assert!(!has_received(&clients[most].0) && !has_received(&closed));

    // 3. That turn flushes them.
    bench.flush();
    assert!(has_received(&clients[most].0));
    assert!(has_received(&closed), "the end of the stream");
    assert!(!bench.clients.has_unflushed() && bench.clients.all_flushed());
}
