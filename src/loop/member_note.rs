//! The note of the members that a node's configuration omits. It lies outside the data directory, so that
//! it is still there when that is lost; see [`FormerMembers`].
//!
//! Each line has a member's ID and peer address. The note is written to the first place that allows it:
//! beside the configuration file, in systemd's `CacheDirectory`, or beside the data directory.

use std::fs;
use std::path::{Path, PathBuf, absolute};

use raftkv_base::types::{ClusterId, ServerId};
use raftkv_config::Settings;
use raftkv_node::FormerMembers;
use raftkv_node::diagnosis::quoted;

#[derive(Debug)]
pub(super) struct MemberNote {
    paths: Vec<PathBuf>,
    /// What this process has last written.
    written: Option<Vec<(ServerId, String)>>,
}

impl MemberNote {
    /// A node with another cluster name or address is another node, and has another note. One with
    /// another directory is not, because a new disk may have another path.
    pub(super) fn new(config: &Settings, file: Option<&Path>) -> MemberNote {
        let data_dir = absolute(&config.data_dir).unwrap_or_default();
        let node = format!("{} {}", config.cluster.name, config.own().peer);
        let name = format!(".raftkv-members-{}-{:016x}", config.id, ClusterId::from_name(&node).0);
        let folders = [
            file.and_then(|file| Some(absolute(file).ok()?.parent()?.to_owned())),
            std::env::var_os("CACHE_DIRECTORY").map(PathBuf::from),
            data_dir.parent().map(Path::to_owned),
        ];
        let mut paths: Vec<_> = folders.iter().flatten().map(|it| it.join(&name)).collect();
        paths.dedup();
        MemberNote { paths, written: None }
    }

    pub(super) fn load(&self) -> FormerMembers {
        let (mut members, mut removal) = (Vec::new(), "rm".to_owned());
        for path in &self.paths {
            let Ok(text) = fs::read_to_string(path) else { continue };
            let fields = text.lines().filter_map(|line| line.split_once(' '));
            members.extend(
                fields.filter_map(|(id, peer)| Some((ServerId(id.parse().ok()?), peer.into()))),
            );
            removal += &format!(" {}", quoted(&path.display().to_string()));
        }
        FormerMembers { members, removal }
    }

    pub(super) fn save(&mut self, members: Vec<(ServerId, String)>) {
        if self.written.as_ref() == Some(&members) {
            return;
        }
        let text: String = members.iter().map(|(id, peer)| format!("{id} {peer}\n")).collect();
        let is_written = |path: &&PathBuf| {
            let unfinished = path.with_added_extension("new");
            fs::write(&unfinished, &text).and_then(|()| fs::rename(&unfinished, path)).is_ok()
        };
        let written = self.paths.iter().filter(|_| !text.is_empty()).find(is_written);
        for path in self.paths.iter().filter(|it| Some(*it) != written) {
            let _usually_missing = fs::remove_file(path);
        }
        self.written = Some(members);
    }
}
