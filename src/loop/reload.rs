//! Reloading the configuration of a running node.

use super::Server;
use super::otlp::Exporter;
use crate::config::Settings;

/// Reads the configuration from the same sources as at start-up.
pub(super) type Loader = Box<dyn Fn() -> Result<Settings, String> + Send>;

impl Server {
    /// Enables `CONFIG RELOAD` and the reload signals.
    #[doc(hidden)]
    pub fn with_loader(mut self, loader: Loader) -> Server {
        self.loader = Some(loader);
        self.node.enable_reload();
        self
    }

    pub(super) fn reload(&mut self) {
        // Renewed files change no setting, so they get their own log line.
        self.watch_certificates();
        let Some(loader) = &self.loader else { return };
        let loaded = loader().and_then(|loaded| {
            self.node.check_reload(&loaded)?;
            self.load_certificates(&loaded.tls).map(|()| loaded)
        });
        match self.node.reload(loaded, &mut self.effects) {
            Ok(changes) => {
                log::set_max_level(self.node.settings().log.level);
                self.apply_settings();
                let level = if changes.restart_required.is_empty() {
                    log::Level::Info
                } else {
                    log::Level::Warn
                };
                log::log!(
                    level,
                    "configuration reloaded applied={:?} restart_required={:?}",
                    changes.applied,
                    changes.restart_required
                );
            }
            Err(problem) => log::error!("configuration not reloaded: {problem}"),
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
