//! Replays the fuzz targets' committed corpora and tests their checks.

mod backup_archive;
mod commands;
mod corpus;
mod etcd_api;
mod frame_decoder;
mod http_request;
mod mutation;
mod node_input;
mod peer_message;
mod peer_note;
mod proxy;
mod rdb_file;
mod resp_decoder;
mod restore_payload;
mod scripts;
mod snapshot_reader;
mod wal_record;
