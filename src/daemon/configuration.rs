//! Assembles a node's settings: flags override the environment, which overrides the file.

use std::path::Path;

use anyhow::{Context as _, Result, anyhow, ensure};
use raftkv_config::{ConfigError, HOLD, Settings, Sources, parse_switch};
use raftkv_sys::text;

use super::arguments::NodeArguments;

impl NodeArguments {
    /// The settings, without reading the files that they name.
    pub fn parse(&self) -> Result<Settings> {
        let mut sources = Sources::default();
        sources.set_memory_bytes(raftkv_sys::process::memory_limit_bytes());
        sources.hostname = std::env::var("RAFTKV_HOSTNAME")
            .ok()
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| rustix::system::uname().nodename().to_string_lossy().into_owned());
        for (name, value) in std::env::vars_os() {
            sources
                .offer(&name.to_string_lossy(), &value.to_string_lossy())
                .map_err(anyhow::Error::msg)?;
        }
        if let Some(members) = &self.members {
            sources.set("members", members).map_err(anyhow::Error::msg)?;
        }
        for (number, setting) in (1..).zip(&self.settings) {
            // Any part of it may be a secret.
            let (key, value) = setting
                .split_once('=')
                .with_context(|| format!("--set number {number}: expected KEY=VALUE"))?;
            sources.set(key, value).map_err(anyhow::Error::msg)?;
        }
        let file =
            self.config.as_ref().map(|file| format!("{}: ", file.display())).unwrap_or_default();
        let text = match &self.config {
            Some(path) => text::read_to_string(path).with_context(|| path.display().to_string())?,
            None => String::new(),
        };
        // `-c /dev/null` and an empty pipe are deliberate.
        ensure!(
            !(self.config.as_deref().is_some_and(Path::is_file) && is_blank(&text)),
            "{file}the file is empty or has only comments; restore it, or run without a file to use \
             only flags, the environment and the defaults"
        );
        let mut settings = Settings::from_sources(&text, &self.overrides(), &sources)
            .map_err(|error| anyhow!("{file}{error}{}", hint(&text, &error)))?;
        settings.holds_upgrade = switch(HOLD)?.unwrap_or(false);
        for path in [&mut settings.data_dir].into_iter().chain(&mut settings.log.file) {
            *path = text::expand_home(path);
            let is_usable = !path.starts_with("~") || path.exists();
            ensure!(is_usable, "{}: there is no home directory", path.display());
        }
        Ok(settings)
    }

    /// The settings with their passwords, and with certificates that load.
    pub fn load(&self) -> Result<Settings> {
        let mut settings = self.parse()?;
        let advice = std::env::var("RAFTKV_SETUP_ADVICE").ok().filter(|it| !it.is_empty());
        settings.check_peer_protection(advice.as_deref()).map_err(anyhow::Error::msg)?;
        let has_client_password = ["RAFTKV_PASSWORD", "RAFTKV_PASSWORD_FILE"]
            .iter()
            .any(|name| std::env::var_os(name).is_some_and(|value| !value.is_empty()));
        if has_client_password
            && settings.client_files()[3].is_none()
            && log::max_level() == log::LevelFilter::Off
        {
            eprintln!(
                "raftkvd: warning: RAFTKV_PASSWORD is for clients; set RAFTKV_AUTH_PASSWORD_FILE"
            );
        }
        raftkv_server::tls::load_secrets(
            &mut settings,
            self.config.as_deref().and_then(Path::parent).unwrap_or(Path::new("")),
        )
        .map_err(anyhow::Error::msg)?;
        Ok(settings)
    }
}

/// The value of a variable that turns something on or off, or `None` if it is unset.
pub(super) fn switch(name: &str) -> Result<Option<bool>> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty());
    let parse = |value: std::ffi::OsString| {
        parse_switch(&value.to_string_lossy())
            .with_context(|| format!("{name} is {value:?}, expected true or false"))
    };
    value.map(parse).transpose()
}

/// A suffix for `error` that names a cause on its line that an editor does not show.
fn hint(toml: &str, error: &ConfigError) -> String {
    let line = error.line.and_then(|number| toml.lines().nth(number - 1)).unwrap_or_default();
    if line.contains('\r') {
        return "; the file has CR line ends, so save it with LF or CRLF".to_owned();
    }
    text::hidden_cause(line.as_bytes()).map(|cause| format!("; {cause}")).unwrap_or_default()
}

fn is_blank(toml: &str) -> bool {
    toml.parse::<toml::Table>().is_ok_and(|table| table.is_empty())
}
