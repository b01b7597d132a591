//! What release 0.2.0 added to the public API, from its rustdoc JSON with hidden items.

const _: () = {
    use raftkv::config::{Settings, Sources};
    members!(Settings: parse from_sources effective_values http_listen logs_json client_files);
    members!(Sources: set offer);
    fields!(Sources: hostname; ..);
};

const _: () = {
    use raftkv::proto::http::{BODY_BYTES, Decoder, HEAD_BYTES, Invalid, Request};
    members!(Decoder: push held_bytes decode);
};

const _: () = {
    use raftkv::proto::snapshot::SnapshotHeader;
    members!(SnapshotHeader: member_gateways);
};

const _: () = {
    use raftkv::kv::rng::Luck;
    members!(Luck: new draw);
};

const _: () = {
    use raftkv::tls::{Transport, load_secrets, read_password};
};

const _: () = {
    use raftkv::node::Node;
    members!(Node: with_settings);
};

const _: () = {
    use raftkv::node::refound::Refounding;
    members!(Refounding: with_members);
};

const _: () = {
    use raftkv::storage::quarantine::{Fate, begin, fate, finish, path, recovering, unknown_owner};
    variants!(Fate: SetAside Refused);
};

const _: () = {
    use raftkv::storage::restore::Founding;
    members!(Founding: begin check_empty begin_over cluster incarnation write finish);
};

const _: () = {
    use raftkv::storage::writer::Writer;
    members!(Writer: seal_if_idle);
};

const _: () = {
    use raftkv::storage::founding::Founding;
    members!(Founding: check_empty);
};

const _: () = {
    use raftkv::driver::conversation;
    use raftkv::kv::{
        bits, compare, counters, exchange, expiry, keys, lcs, lease, moves, object, range, set,
        strings, substrings, txn,
    };
};

const _: () = {
    use raftkv::client::{BuildError, Builder, Change, Client, Connector, Watch};
    members!(Builder: database tls build into_parts);
    members!(Connector: client open wrap);
    members!(Client: builder);
    fields!(Change: revision event key value; ..);
};

const _: () = {
    use raftkv::event_loop::Server;
    members!(Server: with_loader open with_dropped_log_lines);
};

const _: () = {
    use raftkv::sim::Cluster;
    members!(Cluster: set_conditions);
};
