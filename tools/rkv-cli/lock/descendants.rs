//! Finds the command's processes, including those outside its process group.
//!
//! Ordinary wrappers such as `timeout` start a group of their own, and must end with the command.
//! A daemon starts a new session, and is left alone. Without Linux's `/proc`, nothing is found.

use std::fs;

use rustix::process::{Pid, getpid};

pub struct Process {
    pub group: Pid,
    pub is_stopped: bool,
}

/// The fields of `/proc/PID/stat` that are needed. An ID from another PID namespace is 0.
struct Stat {
    id: i32,
    is_stopped: bool,
    parent: i32,
    group: i32,
    session: i32,
}

fn read(name: &str) -> Option<Stat> {
    let bytes = fs::read(format!("/proc/{name}/stat")).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let id = text.split(' ').next()?.parse().ok()?;
    // The program's name, in parentheses, can contain any character.
    let mut fields = text.rsplit_once(") ")?.1.split(' ');
    let is_stopped = fields.next()? == "T";
    let mut number = || fields.next()?.parse().ok();
    Some(Stat { id, is_stopped, parent: number()?, group: number()?, session: number()? })
}

/// The descendants of this process that are in its session, but not in its group, parents first.
pub fn list() -> Vec<Process> {
    // The IDs in another namespace's `/proc` would name the wrong processes.
    let Some(own) = read("self").filter(|own| own.id == getpid().as_raw_pid()) else {
        return Vec::new();
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut others: Vec<_> = entries
        .filter_map(|entry| read(entry.file_name().to_str()?))
        .filter(|other| other.session == own.session && other.group != own.group)
        .collect();
    let (mut parents, mut found) = (vec![own.id], Vec::new());
    while let Some(parent) = parents.pop() {
        for Stat { id, group, is_stopped, .. } in others.extract_if(.., |it| it.parent == parent) {
            parents.push(id);
            found.extend(Pid::from_raw(group.max(0)).map(|group| Process { group, is_stopped }));
        }
    }
    found
}
