//! Reloading the configuration of a running node.

use super::Server;
use super::otlp::Exporter;
use crate::config::Settings;
use crate::node::Input;

/// Reads the configuration from the same sources as at start-up.
pub type Loader = Box<dyn Fn() -> Result<Settings, String> + Send>;

impl Server {
    pub(super) fn reload(&mut self) {
        // Renewed files change no setting, so they get their own log line.
        self.watch_certificates();
        let settings = (self.loader)().and_then(|loaded| {
            let members = self.node.raft().membership().members();
            let peers: Vec<_> = members.iter().map(|member| &*member.peer).collect();
            self.node.settings().check_reload(&loaded, &peers)?;
            self.load_certificates(&loaded.tls).map(|()| Box::new(loaded))
        });
        let is_valid = settings.is_ok();
        self.handle(Input::Reloaded { settings });
        if is_valid {
            log::set_max_level(self.node.settings().log.level);
            self.apply_settings();
        }
    }

    pub(super) fn apply_settings(&mut self) {
        let settings = self.node.settings();
        if let Some(warning) = settings.warning() {
            log::warn!("{warning}");
        }
        self.clients.ledger().budget_bytes = settings.max_client_buffers;
        self.clients.policy.own_address.clone_from(&settings.own().http);
        self.clients.policy.allowed_hosts.clone_from(&settings.allowed_hosts);
        self.exporter = Exporter::configure(self.exporter.take(), settings);
    }
}
