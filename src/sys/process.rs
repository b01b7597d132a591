//! Process information from `/proc/self`: memory use, CPU time, and whether the process should
//! outlive its terminal.
//!
//! A value that cannot be read is reported as zero, never as an error.

use std::fs;
use std::path::Path;

/// The kernel's clock ticks in `/proc` are hundredths of a second on Linux (`USER_HZ`).
const TICK_US: u64 = 10_000;

/// Resident memory in bytes.
pub(crate) fn resident_bytes() -> u64 {
    let statm = fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = statm.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok());
    pages.unwrap_or(0) * rustix::param::page_size() as u64
}

/// The highest resident memory so far, in bytes.
pub(crate) fn peak_resident_bytes() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let field = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    field.and_then(|kib| kib.trim().parse::<u64>().ok()).unwrap_or(0) * 1024
}

/// The memory that this process may use: the machine's, or less under a cgroup limit or `ulimit`.
/// Much of a process's address space is only reserved, so half of it counts.
pub fn memory_limit_bytes() -> u64 {
    ram_bytes().min(own_cgroup_limit()).min(address_space_bytes() / 2)
}

/// The lower of `ulimit -v` and `ulimit -d`.
pub(crate) fn address_space_bytes() -> u64 {
    use rustix::process::{Resource, getrlimit};
    let limits = [Resource::As, Resource::Data].map(|resource| getrlimit(resource).current);
    limits.into_iter().flatten().min().unwrap_or(u64::MAX)
}

/// A number that is the same for all processes on this machine, also in containers. `None` if a
/// cgroup gives this process memory of its own.
pub(crate) fn shared_memory_id() -> Option<u64> {
    let boot = fs::read("/proc/sys/kernel/random/boot_id").ok()?;
    (own_cgroup_limit() >= ram_bytes()).then(|| xxhash_rust::xxh3::xxh3_64(&boot))
}

pub(crate) fn ram_bytes() -> u64 {
    let machine = rustix::system::sysinfo();
    #[allow(clippy::useless_conversion, reason = "c_ulong has 32 bits on some targets")]
    u64::from(machine.totalram).saturating_mul(machine.mem_unit.into())
}

fn own_cgroup_limit() -> u64 {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroup_limit(&groups, |path| fs::read_to_string(path).ok())
}

/// The lowest limit of the process's cgroup and its ancestors, in version 1 or 2 (cgroups(7)).
fn cgroup_limit(groups: &str, read: impl Fn(&Path) -> Option<String>) -> u64 {
    let memberships =
        groups.lines().filter_map(|line| match line.split_once(':')?.1.split_once(':')? {
            ("", group) => Some(("/sys/fs/cgroup", group, "memory.max")),
            ("memory", group) => Some(("/sys/fs/cgroup/memory", group, "memory.limit_in_bytes")),
            _ => None,
        });
    let files = memberships.flat_map(|(root, group, file)| {
        let ancestors = Path::new(group.trim_start_matches('/')).ancestors();
        ancestors.map(move |group| Path::new(root).join(group).join(file))
    });
    files.filter_map(|file| read(&file)?.trim().parse().ok()).min().unwrap_or(u64::MAX)
}

/// User and system time that the process has used, in microseconds.
pub(crate) fn processor_times_us() -> (u64, u64) {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    parse_processor_times(&stat).unwrap_or((0, 0))
}

/// Whether this process was started with SIGHUP ignored, as by `nohup`.
pub fn ignores_hangup() -> bool {
    hangup_is_ignored(&fs::read_to_string("/proc/self/status").unwrap_or_default())
}

/// SIGHUP is signal 1, and so the lowest bit of the mask in proc_pid_status(5).
fn hangup_is_ignored(status: &str) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask & 1 == 1)
}

/// Fields 14 and 15 of proc_pid_stat(5). Field 2 is the program's name in parentheses and may
/// contain anything, so counting starts after the last parenthesis, at field 3.
fn parse_processor_times(stat: &str) -> Option<(u64, u64)> {
    let (_, fields) = stat.rsplit_once(") ")?;
    let mut fields = fields.split(' ').skip(14 - 3);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some((user * TICK_US, system * TICK_US))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_processor_times_survives_a_strange_program_name() {
        let stat = "12 (a) b (c) R 1 2 3 4 5 6 7 8 9 10 111 222 13 14";
        assert_eq!(parse_processor_times(stat), Some((1_110_000, 2_220_000)));
        assert_eq!(parse_processor_times("12 (a"), None);
    }

    #[test]
    fn cgroup_limit_is_the_lowest_of_the_ancestors() {
        let read = |path: &Path| match path.to_str()?.strip_prefix("/sys/fs/cgroup/")? {
            "a/b/memory.max" => Some("max\n".to_owned()),
            "a/memory.max" => Some("512\n".to_owned()),
            "memory/memory.limit_in_bytes" => Some("256\n".to_owned()),
            _ => None,
        };
        assert_eq!(cgroup_limit("0::/a/b\n", read), 512);
        assert_eq!(cgroup_limit("3:cpu:/a\n2:memory:/container\n", read), 256);
        assert_eq!(cgroup_limit("0::/\n", read), u64::MAX);
    }

    #[test]
    fn hangup_is_ignored_by_the_lowest_bit() {
        let status =
            |mask: &str| format!("Name:\traftkvd\nSigBlk:\t01\nSigIgn:\t{mask}\nSigCgt:\t01\n");
        assert!(hangup_is_ignored(&status("0000000000001001")));
        assert!(!hangup_is_ignored(&status("0000000000001000")) && !hangup_is_ignored(""));
    }

    #[test]
    fn resident_bytes_are_those_of_a_running_process() {
        let bytes = resident_bytes();
        assert!(bytes > 100 * 1024 && bytes < 64 << 30, "{bytes}");
    }
}
