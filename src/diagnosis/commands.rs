//! Makes the `rkv-cli` commands in a diagnosis run where it was asked for.

use super::Diagnosis;

const START: &str = "`rkv-cli ";

impl Diagnosis {
    /// Gives each command the asker's connection `flags`, and an address that the asker has reached.
    pub fn complete_commands(&mut self, flags: &[String]) {
        let Diagnosis { problems, not_checked, notes, entry, routes, .. } = self;
        let findings = problems.iter_mut().chain(not_checked).chain(notes);
        for action in findings.filter_map(|finding| finding.action.as_mut()) {
            let mut parts = action.split(START);
            let mut text = parts.next().unwrap_or_default().to_owned();
            for part in parts {
                let named = part.strip_prefix("-c ").and_then(|rest| rest.split_once(' '));
                let (address, rest) = named.map_or((entry.as_deref(), part), |(address, rest)| {
                    let route = routes.iter().find(|(listed, _)| listed == address);
                    (Some(route.map_or(address, |(_, reached)| reached)), rest)
                });
                text += START;
                text.extend(address.map(|address| format!("-c {} ", quoted(address))));
                text.extend(flags.iter().map(|flag| quoted(flag) + " "));
                text += rest;
            }
            *action = text;
        }
    }
}

/// Quotes a word for a shell, if it needs that.
pub fn quoted(word: &str) -> String {
    match !word.is_empty() && word.chars().all(|it| it.is_alphanumeric() || "/._-:,".contains(it)) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}
