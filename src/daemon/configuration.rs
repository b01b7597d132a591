//! Assembles a node's settings: flags override the environment, which overrides the file.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow};
use raftkv::config::{Settings, Sources};

use super::arguments::NodeArguments;

impl NodeArguments {
    /// The settings, without reading the files that they name.
    pub fn parse(&self) -> Result<Settings> {
        let mut sources = Sources::default();
        sources.set_memory_bytes(raftkv::event_loop::memory_limit_bytes());
        sources.hostname = std::env::var("RAFTKV_HOSTNAME")
            .unwrap_or_else(|_| rustix::system::uname().nodename().to_string_lossy().into_owned());
        for (name, value) in std::env::vars_os() {
            if sources.offer(&name.to_string_lossy(), &value.to_string_lossy())
                && log::max_level() == log::LevelFilter::Off
            {
                eprintln!("raftkvd: warning: {} is not a setting, and is ignored", name.display());
            }
        }
        if let Some(members) = &self.members {
            sources.set("members", members).map_err(anyhow::Error::msg)?;
        }
        for setting in &self.settings {
            let (key, value) = setting
                .split_once('=')
                .with_context(|| format!("--set {setting}: expected KEY=VALUE"))?;
            sources.set(key, value).map_err(anyhow::Error::msg)?;
        }
        let file =
            self.config.as_ref().map(|file| format!("{}: ", file.display())).unwrap_or_default();
        let text = self
            .config
            .as_ref()
            .map(std::fs::read_to_string)
            .transpose()
            .map_err(|error| anyhow!("{file}{error}"))?
            .unwrap_or_default();
        // `-c /dev/null` and an empty pipe are deliberate.
        if self.config.as_deref().is_some_and(Path::is_file) && is_blank(&text) {
            let warning = format!(
                "{file}the file is empty or has only comments; using flags, the environment and \
                 the defaults"
            );
            match log::max_level() {
                log::LevelFilter::Off => eprintln!("raftkvd: warning: {warning}"),
                _ => log::warn!("{warning}"),
            }
        }
        let mut settings = Settings::from_sources(&text, &self.overrides(), &sources)
            .map_err(|error| anyhow!("{file}{error}"))?;
        expand_home(&mut settings.data_dir)?;
        settings.log.file.as_mut().map_or(Ok(()), expand_home)?;
        Ok(settings)
    }

    /// The settings with their passwords, and with certificates that load.
    pub fn load(&self) -> Result<Settings> {
        let mut settings = self.parse()?;
        let has_client_password = ["RAFTKV_PASSWORD", "RAFTKV_PASSWORD_FILE"]
            .iter()
            .any(|name| std::env::var_os(name).is_some());
        if has_client_password
            && settings.client_files()[3].is_none()
            && log::max_level() == log::LevelFilter::Off
        {
            eprintln!(
                "raftkvd: warning: RAFTKV_PASSWORD is for clients; set RAFTKV_AUTH_PASSWORD_FILE"
            );
        }
        raftkv::tls::load_secrets(
            &mut settings,
            self.config.as_deref().and_then(Path::parent).unwrap_or(Path::new("")),
        )
        .map_err(anyhow::Error::msg)?;
        Ok(settings)
    }
}

fn is_blank(toml: &str) -> bool {
    toml.trim_start_matches('\u{feff}').parse::<toml::Table>().is_ok_and(|table| table.is_empty())
}

/// Release 0.1.0 took `~` literally, so a path that exists under that name stays in use.
fn expand_home(path: &mut PathBuf) -> Result<()> {
    if let Ok(rest) = path.strip_prefix("~")
        && !path.exists()
    {
        *path = std::env::home_dir()
            .with_context(|| format!("{}: there is no home directory", path.display()))?
            .join(rest);
    }
    Ok(())
}
