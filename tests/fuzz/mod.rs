//! Replays the fuzz targets' committed corpora and tests their checks.

mod corpus;
mod frame_decoder;
mod http_request;
mod node_input;
mod peer_message;
mod resp_decoder;
mod restore_payload;
mod snapshot_reader;
mod wal_record;
