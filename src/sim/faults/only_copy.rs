//! Corrupts the disk of a single-node cluster.
//!
//! With no other copy of the data, startup must reject the directory and leave every file unchanged
//! for manual recovery. This fault comes last, because the run cannot continue after it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rand::RngExt;

use super::corruption::Damage;
use crate::sim::world::World;
use crate::sim::world::media::{META, Media};
use crate::types::ServerId;

/// Corrupts the disk of a single-node cluster and checks that the node refuses to start.
pub(crate) fn is_refused(world: &mut World) {
    let id = ServerId(1);
    if world.servers.len() > 1 {
        return;
    }
    world.lose_power(id);
    let kind = Damage::ALL[world.random.random_range(0..Damage::ALL.len())];
    let World { servers, random, .. } = world;
    let server = servers.get_mut(&id).expect("the only node exists");
    server.corruption = server.disk.with(|state| {
        state.media.forget_unsynced();
        state.media.damage(kind, random)
    });
    let Some(what) = server.corruption.clone() else {
        return;
    };
    let before = server.disk.with(|state| data(&state.media));
    world.trace(|| format!("n{id}: {what}"));
    world.start(id);
    assert!(world.node(id).is_none(), "fail-stop: n{id} quarantines its only copy: {what}");
    let after = world.servers[&id].disk.with(|state| data(&state.media));
    let changed = before.iter().find(|(path, bytes)| after.get(*path) != Some(*bytes));
    let changed = changed.map(|(path, _)| path.display());
    assert!(changed.is_none(), "fail-stop: n{id} doesn't start ({what}), and changes {changed:?}");
    world.count_fault("only-copy-refused");
}

/// The contents of the meta file, WAL segments and snapshots.
fn data(media: &Media) -> BTreeMap<PathBuf, Vec<u8>> {
    let is_data = |path: &Path| {
        let suffix = path.extension().and_then(|suffix| suffix.to_str());
        path == Path::new(META) || matches!(suffix, Some("wal" | "snap"))
    };
    let names = media.names.iter().filter(|(path, _)| is_data(path));
    names
        .map(|(path, inode)| (path.clone(), media.inodes[*inode].cache.written().to_vec()))
        .collect()
}
