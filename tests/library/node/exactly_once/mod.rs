//! Exactly-once and ordering guarantees of one `Node`, driven through its inputs and effects. The
//! tests play its peers and so control the log and leadership. There are no sockets, files or
//! sleeps.

mod batches;
mod leader;
mod order;
mod sessions;
pub(super) mod support;
