//! The calls and the time of each script that this node has run. None of it is replicated.

use std::collections::BTreeMap;
use std::time::Duration;

/// At this many scripts, the half with the least time is forgotten.
const SCRIPTS: usize = 256;
const NAME_BYTES: usize = 128;

#[derive(Debug, Clone, Copy, Default)]
pub struct ScriptTotal {
    pub calls: u64,
    pub time: Duration,
}

#[derive(Debug, Clone, Default)]
pub struct ScriptTimes {
    /// The digest or function name of the last script that started. Empty for a mere compilation.
    pub current: String,
    /// The time that earlier scripts of the same command had used by then.
    started: Duration,
    pub totals: BTreeMap<String, ScriptTotal>,
}

impl ScriptTimes {
    pub(crate) fn begin(&mut self, name: &[u8], used: Duration) {
        let name = name.get(..NAME_BYTES).unwrap_or(name);
        if self.current.as_bytes() != name {
            str::from_utf8(name).unwrap_or_default().clone_into(&mut self.current);
        }
        self.started = used;
    }

    pub(crate) fn end(&mut self, used: Duration) {
        let time = used.saturating_sub(self.started);
        if let Some(total) = self.totals.get_mut(&self.current) {
            *total = ScriptTotal { calls: total.calls + 1, time: total.time + time };
        } else if !self.current.is_empty() {
            if self.totals.len() == SCRIPTS {
                let mut all = Vec::from_iter(std::mem::take(&mut self.totals));
                all.sort_by_key(|(_, total)| total.time);
                self.totals.extend(all.drain(SCRIPTS / 2..));
            }
            self.totals.insert(self.current.clone(), ScriptTotal { calls: 1, time });
        }
    }
}
