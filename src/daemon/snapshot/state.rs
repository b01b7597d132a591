//! Writes a state machine outside a node as a new cluster's snapshot.

use anyhow::Result;
use raftkv::backup::progress::Progress;
use raftkv::config::NodeConfig;
use raftkv::kv::command_set::THIS;
use raftkv::kv::machine::StateMachine;
use raftkv::limits;
use raftkv::node::restore::{
    NewCluster, RestoreError, SnapshotRewriter, begin_snapshot_of, restored_header,
};
use raftkv::proto::snapshot::SnapshotHeader;
use raftkv::proto::snapshot_decoder::{SnapshotDecoder, SnapshotItem};
use raftkv::storage::restore::DirectoryBuilder;
use raftkv::types::{ClusterId, Revision};

/// The header that a snapshot of `machine` would have. Fails for an unknown command set.
pub fn header_of(machine: &mut StateMachine, cluster: ClusterId) -> Result<SnapshotHeader> {
    let mut bytes = Vec::new();
    begin_snapshot_of(machine, cluster, &mut bytes);
    machine.abandon_snapshot();
    match SnapshotDecoder::new().decode(&mut &bytes[..]) {
        Ok(Some(SnapshotItem::Header(header))) if header.command_set > THIS.known => {
            Err(RestoreError::CommandSet(header.command_set).into())
        }
        Ok(Some(SnapshotItem::Header(header))) => Ok(header),
        other => unreachable!("a snapshot begins with its header: {other:?}"),
    }
}

/// Writes the first snapshot of a new cluster that also has these `nodes`. Returns its initial
/// revision.
pub fn write(
    directory: &mut DirectoryBuilder,
    (new, nodes): (NewCluster, &[NodeConfig]),
    header: &SnapshotHeader,
    machine: &mut StateMachine,
) -> Result<Revision> {
    let header_of_new = restored_header(header, &new)?;
    let (id, revision) = (header_of_new.id, header_of_new.revision);
    let mut rewriter = SnapshotRewriter::new(new).with_members(nodes);
    let (mut bytes, mut output) = (Vec::new(), Vec::new());
    begin_snapshot_of(machine, header.cluster, &mut bytes);
    let mut progress = Progress::new("writing", machine.store().used_bytes() as u64);
    let mut done = 0;
    loop {
        let end = machine.snapshot_slice(limits::SNAPSHOT_SLICE_BYTES, &mut bytes);
        done += bytes.len() as u64;
        rewriter.feed(&bytes, &mut output)?;
        bytes.clear();
        directory.write(id, std::mem::take(&mut output))?;
        progress.at(done);
        if end.is_some() {
            break;
        }
    }
    progress.end();
    rewriter.finish(&mut output)?;
    directory.write(id, output)?;
    Ok(revision)
}
