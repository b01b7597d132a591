//! No input of an etcd client causes a panic, in HTTP/2, in JSON, in protobuf or in the store.
//!
//! [`SEPARATOR`] divides the input into parts. If it starts as an HTTP request does, they are the reads of
//! one connection. Otherwise each is a byte that selects a call and its format, and then the request.
//! Every command runs on two stores, on one of them in the shortest slices, and must have the same reply.

use raftkv_base::limits::Sizes;
use raftkv_base::types::{ClientId, CommandSet};
use raftkv_commands::TABLE;
use raftkv_commands::logged::Owned;
use raftkv_driver::conversation::{Conversation, Flow, Inbox};
use raftkv_driver::http::Policy;
use raftkv_driver::ledger::{Account, Ledger};
use raftkv_etcd::messages::ResponseHeader;
use raftkv_etcd::{Call, Format, Method};
use raftkv_kv::HANDLERS;
use raftkv_kv::dispatch::{Executor, ReadContext};
use raftkv_kv::engine::work::Until;
use raftkv_kv::machine::StateMachine;
use raftkv_kv::rng::Rng;
use raftkv_node::{Request, Requests};
use raftkv_proto::args::Args;
use raftkv_proto::hello::Hello;
use raftkv_proto::reply::{Protocol, Reply};

pub const SEPARATOR: u8 = 0xfe;

pub const PATHS: [&str; 16] = [
    "kv/put",
    "kv/range",
    "kv/deleterange",
    "kv/txn",
    "kv/compaction",
    "lease/grant",
    "lease/revoke",
    "lease/keepalive",
    "lease/timetolive",
    "lock/lock",
    "election/campaign",
    "election/proclaim",
    "election/observe",
    "election/resign",
    "auth/authenticate",
    "watch",
];

/// Two stores, and the number of commands that have succeeded.
struct Stores([StateMachine; 2], usize);

impl Stores {
    fn run(&mut self, args: Args<'_>) -> Reply {
        let Some(spec) =
            TABLE.resolve(args).ok().filter(|it| it.is_data() && it.name.starts_with("etcd|"))
        else {
            return Reply::Error("CLUSTERDOWN only the store is here".into());
        };
        let [whole, sliced] = [(0, Until::UNLIMITED), (1, Until::default())].map(|(at, until)| {
            let (machine, mut resume) = (&mut self.0[at], None);
            let slice = || match (spec.is_write(), machine.store()) {
                (true, _) => machine.execute_slice(spec.logged(args), until),
                (false, store) => {
                    let context = ReadContext {
                        store,
                        now: store.clock(),
                        rng: &Rng::new(1),
                        is_logged: false,
                    };
                    Executor::for_read(&HANDLERS, &context, until).run(spec, args, &mut resume)
                }
            };
            std::iter::repeat_with(slice).flatten().next().unwrap()
        });
        assert_eq!(whole, sliced);
        assert_eq!(self.0[0].digest(), self.0[1].digest());
        self.1 += usize::from(matches!(whole, Reply::Bulk(_)));
        whole
    }
}

fn converse<'a>(stores: &mut Stores, reads: impl Iterator<Item = &'a [u8]>) {
    let (client, host, policy) =
        (ClientId { slot: 0, generation: 1 }, &Hello::client(), &Policy::default());
    let (mut conversation, mut account, mut ledger) =
        (Conversation::over_http(), Account::new(client), Ledger::default());
    for mut bytes in reads {
        loop {
            let requests = &mut Requests::default();
            let mut inbox = Inbox {
                client,
                requests,
                host,
                policy,
                sizes: Sizes::basic(),
                free_bytes: Some(usize::MAX),
            };
            let flow =
                conversation.receive(std::mem::take(&mut bytes), &mut inbox, &mut Vec::new());
            for position in 0..requests.len() {
                let Some((_, Request::Command(args))) = requests.get(position) else {
                    unreachable!()
                };
                account.reply(&mut ledger, &mut conversation, Protocol::Resp2, stores.run(args));
            }
            if flow != Flow::Open {
                return;
            } else if !conversation.http().unwrap().has_input() {
                break;
            }
        }
    }
    conversation.end_input(&mut Vec::new());
}

fn call(stores: &mut Stores, selector: u8, request: &[u8]) {
    let path = format!("/v3/{}", PATHS[usize::from(selector) % PATHS.len()]);
    let format = if selector & 0x10 == 0 { Format::Protobuf } else { Format::Json };
    let mut call =
        Call::new(Method::of_json_path(path.as_bytes()).unwrap().unwrap(), format, 1, false);
    call.receive(request.to_vec().into());
    call.end_input();
    while let Some(command) = call.advance(&ResponseHeader::default()) {
        let words = Owned::new(
            &raftkv_commands::HELP,
            [b"ETCD", command.name.as_bytes(), &command.argument],
        );
        match stores.run(words.args()) {
            Reply::Bulk(message) => call.answer(Ok(message)),
            Reply::Error(error) => call.answer(Err(&error)),
            other => panic!("{other:?}"),
        }
    }
    while let Some(chunks) = call.take_response().filter(|_| format == Format::Json) {
        serde_json::from_slice::<serde_json::Value>(&chunks.concat()).unwrap();
    }
}

/// Returns how many commands have succeeded.
pub fn run(data: &[u8]) -> usize {
    let mut stores = Stores(Default::default(), 0);
    stores.0.iter_mut().for_each(|machine| machine.raise(CommandSet::NEWEST));
    let parts = data.split(|byte| *byte == SEPARATOR);
    match data.first() {
        Some(b'P') => converse(&mut stores, parts),
        _ => parts
            .filter_map(<[u8]>::split_first)
            .for_each(|(selector, request)| call(&mut stores, *selector, request)),
    }
    stores.1
}

pub fn check(data: &[u8]) {
    run(data);
}
