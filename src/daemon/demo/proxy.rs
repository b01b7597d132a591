//! The demo's proxy, on the port below node 1's.

use std::fs::OpenOptions;
use std::io;
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use super::nodes::DemoNode;

/// A running proxy. It keeps nothing on disk, so it is simply killed when it is dropped.
pub struct DemoProxy {
    pub address: String,
    child: Child,
}

impl DemoProxy {
    /// Starts a proxy for `nodes`. The error says why there is none; the nodes work without it.
    pub fn start(nodes: &[DemoNode]) -> io::Result<DemoProxy> {
        let first = &nodes.first().expect("a demo has a node").files;
        let (host, port) = first.config.own().client.rsplit_once(':').unwrap_or_default();
        let address = format!("{host}:{}", port.parse::<u16>().unwrap_or(0).saturating_sub(1));
        TcpListener::bind(&address)
            .map_err(|error| io::Error::other(format!("{address}: {error}")))?;
        let clients: Vec<_> = nodes.iter().map(|node| &*node.files.config.own().client).collect();
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(first.log.with_file_name("proxy.log"))?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["proxy", "--nodes", &clients.join(","), "--listen", &address]);
        let [ca, .., password] = first.config.client_files();
        for (flag, file) in [("--cacert", ca), ("--password-file", password)] {
            command.args(file.map(|file| [flag, file]).into_iter().flatten());
        }
        // These are meant for another cluster.
        for name in ["USER", "PASSWORD_FILE", "CACERT", "PROXY_HTTP"] {
            command.env_remove(format!("RAFTKV_{name}"));
        }
        command.args(["--end-with-parent", &std::process::id().to_string()]);
        let child = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .process_group(0)
            .spawn()?;
        Ok(DemoProxy { address, child })
    }
}

impl Drop for DemoProxy {
    fn drop(&mut self) {
        let _already_exited = self.child.kill().and_then(|()| self.child.wait());
    }
}
