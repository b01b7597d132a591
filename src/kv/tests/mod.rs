//! Tests the state machine against models, and against a second replica.

mod apply_any;
mod bulk;
mod etcd;
mod field_model;
mod in_place;
mod lease_model;
mod scan;
mod snapshot_model;
mod store_model;
mod trimming;

use crate::execute;
