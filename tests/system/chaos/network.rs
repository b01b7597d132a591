//! A private network for one cluster: a namespace per node, another for the switch, and packet
//! filters that cut one direction of a link.
//!
//! It is built with `ip` and `nft` in 10.213.X.0/24, and the test reaches it through one veth pair.
//! Nothing outside is reachable from within. It is removed on drop, and the next run removes
//! whatever a killed run left behind.

use std::fmt::Write as _;
use std::io::Write as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::Path;
use std::process::{self, Command, Stdio};

/// Namespace name prefix, followed by the process ID, network number and node.
const PREFIX: &str = "raftkv-chaos-";
/// The directory that lists named namespaces.
const NAMESPACES: &str = "/run/netns";

/// Where a packet is dropped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Side {
    /// Before it leaves the sender.
    Sender,
    /// When it reaches the receiver.
    Receiver,
}

/// One blocked direction of one link. Nodes are given by position.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Cut {
    pub from: usize,
    pub to: usize,
    pub side: Side,
}

/// The namespaces; the last one is the switch.
pub struct Network {
    number: u8,
    nodes: usize,
    namespaces: Vec<String>,
    /// Reserves the subnet so that no other test uses it.
    _reserved: UnixListener,
}

impl Network {
    /// Creates a network for `nodes` nodes, or returns the reason why this machine cannot.
    pub fn make(nodes: usize) -> Result<Network, String> {
        if !rustix::process::geteuid().is_root() {
            return Err("network namespaces need root".to_owned());
        }
        for program in ["ip", "nft"] {
            run(program, &["-V"]).map_err(|error| format!("no {program}: {error}"))?;
        }
        sweep();
        let (number, reserved) = reserve()?;
        let names = (1..=nodes).map(|id| format!("n{id}")).chain(["switch".to_owned()]);
        let pid = process::id();
        let namespaces = names.map(|name| format!("{PREFIX}{pid}-{number}-{name}")).collect();
        let network = Network { number, nodes, namespaces, _reserved: reserved };
        // From here on, `drop` cleans up even if a step fails.
        network.lay_out()?;
        Ok(network)
    }

    /// The address of a node; the test itself has .254.
    pub fn address(&self, position: usize) -> String {
        format!("10.213.{}.{}", self.number, position + 1)
    }

    /// The command prefix that runs a program in this node's namespace.
    pub fn wrapper(&self, position: usize) -> Vec<String> {
        ["ip", "netns", "exec", &self.namespaces[position]].map(str::to_owned).to_vec()
    }

    /// Replaces the active cuts with `cuts`. Each node's rules change atomically.
    pub fn cut(&self, cuts: &[Cut]) {
        for position in 0..self.nodes {
            let mut rules = "flush table inet chaos\n".to_owned();
            for cut in cuts {
                let (chain, match_of, other) = match cut.side {
                    Side::Sender if cut.from == position => ("output", "daddr", cut.to),
                    Side::Receiver if cut.to == position => ("input", "saddr", cut.from),
                    _ => continue,
                };
                let other = self.address(other);
                writeln!(rules, "add rule inet chaos {chain} ip {match_of} {other} drop").unwrap();
            }
            self.filter(position, &rules).unwrap();
        }
    }

    fn lay_out(&self) -> Result<(), String> {
        for namespace in &self.namespaces {
            run("ip", &["netns", "add", namespace])?;
            run("ip", &["-n", namespace, "link", "set", "lo", "up"])?;
        }
        let switch = self.namespaces.last().expect("the switch is the last one");
        let in_switch = |args: &str| {
            let args: Vec<&str> = args.split(' ').collect();
            run("ip", &[&["-n", switch], &args[..]].concat())
        };
        // The bridge has its own namespace so that the host's packet filters do not apply to it.
        in_switch("link add bridge type bridge")?;
        in_switch("link set bridge up")?;
        for (position, namespace) in self.namespaces[..self.nodes].iter().enumerate() {
            let port = format!("port{position}");
            let address = self.address(position) + "/24";
            in_switch(&format!("link add {port} type veth peer name eth0 netns {namespace}"))?;
            in_switch(&format!("link set {port} master bridge up"))?;
            run("ip", &["-n", namespace, "addr", "add", &address, "dev", "eth0"])?;
            run("ip", &["-n", namespace, "link", "set", "eth0", "up"])?;
            let hook = |chain| {
                format!("add chain inet chaos {chain} {{ type filter hook {chain} priority 0; }}\n")
            };
            let table = "add table inet chaos\n".to_owned() + &hook("input") + &hook("output");
            self.filter(position, &table)?;
        }
        let ours = format!("chaos{}x{}", process::id(), self.number);
        let address = format!("10.213.{}.254/24", self.number);
        run(
            "ip",
            &["link", "add", &ours, "type", "veth", "peer", "name", "test", "netns", switch],
        )?;
        in_switch("link set test master bridge up")?;
        run("ip", &["addr", "add", &address, "dev", &ours])?;
        run("ip", &["link", "set", &ours, "up"])
    }

    /// Applies an nft script atomically to a node's packet filter.
    fn filter(&self, position: usize, script: &str) -> Result<(), String> {
        let mut child = Command::new("ip")
            .args(["netns", "exec", &self.namespaces[position], "nft", "-f", "-"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| format!("nft: {error}"))?;
        child.stdin.take().expect("stdin is piped").write_all(script.as_bytes()).unwrap();
        let output = child.wait_with_output().map_err(|error| format!("nft: {error}"))?;
        if output.status.success() {
            return Ok(());
        }
        Err(format!("nft: {}", String::from_utf8_lossy(&output.stderr).trim()))
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // Deleting a namespace deletes its links, including our end of the veth pair.
        for namespace in &self.namespaces {
            if Path::new(NAMESPACES).join(namespace).exists() {
                let removed = run("ip", &["netns", "del", namespace]);
                assert!(removed.is_ok() || std::thread::panicking(), "{removed:?}");
            }
        }
    }
}

/// Removes the namespaces of runs whose process is gone.
fn sweep() {
    for entry in std::fs::read_dir(NAMESPACES).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let pid = name.strip_prefix(PREFIX).and_then(|rest| rest.split('-').next());
        if pid.is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
            // Another run may have removed it first.
            let _removed = run("ip", &["netns", "del", &name]);
        }
    }
}

/// Reserves an X such that neither another test nor the host uses 10.213.X.0/24.
fn reserve() -> Result<(u8, UnixListener), String> {
    let used = Command::new("ip").args(["-o", "-4", "route"]).output();
    let used = used.map_err(|error| format!("ip: {error}"))?.stdout;
    let used = String::from_utf8_lossy(&used).into_owned();
    for number in 1..=254 {
        if used.contains(&format!("10.213.{number}.")) {
            continue;
        }
        // An abstract socket name is released when its process exits.
        let name = SocketAddr::from_abstract_name(format!("{PREFIX}{number}")).unwrap();
        if let Ok(listener) = UnixListener::bind_addr(&name) {
            return Ok((number, listener));
        }
    }
    Err("no part of 10.213.0.0/16 is free".to_owned())
}

fn run(program: &str, args: &[&str]) -> Result<(), String> {
    let output = Command::new(program).args(args).stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(format!("{program} {}: {}", args.join(" "), stderr.trim()))
}
