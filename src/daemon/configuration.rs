//! Assembles a node's settings: flags override the environment, which overrides the file.

use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use raftkv::config::{ConfigError, Settings, Sources};
use raftkv::sys::text;

use super::arguments::NodeArguments;

const HOLD: &str = "RAFTKV_UPGRADE_HOLD";

impl NodeArguments {
    /// The settings, without reading the files that they name.
    pub fn parse(&self) -> Result<Settings> {
        let mut sources = Sources::default();
        sources.set_memory_bytes(raftkv::sys::process::memory_limit_bytes());
        sources.hostname = std::env::var("RAFTKV_HOSTNAME")
            .ok()
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| rustix::system::uname().nodename().to_string_lossy().into_owned());
        for (name, value) in std::env::vars_os() {
            let text = name.to_string_lossy();
            // An upgrade that was meant to be held cannot be taken back.
            let resembles_hold = text.starts_with("RAFTKV_") && text.contains("UPGRADE");
            let is_misspelled =
                sources.offer(&text, &value.to_string_lossy()) || resembles_hold && text != HOLD;
            if is_misspelled && log::max_level() == log::LevelFilter::Off {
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
        let text = match &self.config {
            Some(path) => text::read_to_string(path).with_context(|| path.display().to_string())?,
            None => String::new(),
        };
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
            .map_err(|error| anyhow!("{file}{error}{}", hint(&text, &error)))?;
        settings.has_empty_file = is_blank(&text);
        settings.holds_upgrade = holds_upgrade()?;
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
        raftkv::tls::load_secrets(
            &mut settings,
            self.config.as_deref().and_then(Path::parent).unwrap_or(Path::new("")),
        )
        .map_err(anyhow::Error::msg)?;
        Ok(settings)
    }
}

fn holds_upgrade() -> Result<bool> {
    let value = std::env::var_os(HOLD).unwrap_or_default();
    match value.to_string_lossy().trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" | "" => Ok(false),
        _ => bail!("{HOLD} is {value:?}, expected true or false"),
    }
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
