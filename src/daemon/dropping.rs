//! Finds the commands that make a replay panic, and asks the operator whether to drop them.
//!
//! A panic may leave the state half changed, so the replay starts again after each one. The time
//! therefore grows with the number of such commands.

use std::io::{self, IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Result, anyhow, bail};
use raftkv::backup::panics::Caught;
use raftkv::kv::machine::StateMachine;
use raftkv::kv::panic_site::{Site, Stage};
use raftkv::kv::salvage::{Losses, Salvage, deny};
use raftkv::types::WallClock;

use super::{FAULT, USAGE, fail_with};

#[derive(clap::Args, Debug)]
pub struct DropArguments {
    /// Take the permission for each command that panics away from every user, so that applications
    /// cannot send it again
    #[arg(long)]
    pub deny_command: bool,

    /// Drop the commands that panic without a confirmation prompt
    #[arg(long)]
    pub yes: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("not confirmed: nothing was changed. Type the cluster's name at a terminal, or pass --yes")]
struct NotConfirmed;

/// Prints the result of a subcommand that may have asked for confirmation.
pub fn finish(result: Result<String>) -> ExitCode {
    match result {
        Ok(text) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Err(error) => fail_with(if error.is::<NotConfirmed>() { USAGE } else { FAULT }, &error),
    }
}

/// The commands to drop, and the consequences.
pub struct Plan {
    pub sites: Vec<Site>,
    losses: Losses,
}

impl Plan {
    /// Repeats `replay` until it no longer fails with a [`Caught`], and returns its result.
    pub fn find<T>(mut replay: impl FnMut(&mut Salvage<'_>) -> Result<T>) -> Result<(T, Plan)> {
        let now = WallClock(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as u64);
        let mut sites = Vec::new();
        loop {
            let mut salvage = Salvage::new(&sites, now);
            let caught = match replay(&mut salvage) {
                Ok(result) => return Ok((result, Plan { losses: salvage.losses, sites })),
                Err(error) => error.downcast::<Caught>()?,
            };
            let is_command = matches!(caught.site.stage, Stage::Applying { position: Some(_), .. });
            if !is_command || sites.iter().any(|site| site.stage == caught.site.stage) {
                bail!(
                    "{caught}, and dropping a command does not prevent that. Use another binary, \
                     or restore a backup from before that entry"
                );
            }
            eprintln!("{caught}; replaying again without that command");
            sites.push(caught.site);
        }
    }

    /// Denies the commands in `machine` if that is asked for, prints the plan, and fails unless the
    /// operator confirms it.
    pub fn confirm(
        &self,
        machine: &mut StateMachine,
        arguments: &DropArguments,
        cluster: &str,
    ) -> Result<()> {
        self.print();
        if arguments.deny_command {
            for name in self.sites.iter().filter_map(|site| site.commands.last()) {
                let users = deny(machine, name)
                    .map_err(|cause| anyhow!("cannot use --deny-command: {cause}"))?;
                if !users.is_empty() {
                    eprintln!(
                        "These users get the ACL rule -{name}, and so NOPERM for that command with \
                         any arguments: {}",
                        users.join(", ")
                    );
                }
            }
        } else if !self.sites.is_empty() {
            eprintln!(
                "CAUTION: the cluster halts again if an application repeats such a command. \
                 --deny-command prevents that."
            );
        }
        if arguments.yes || is_confirmed(cluster)? { Ok(()) } else { Err(NotConfirmed.into()) }
    }

    fn print(&self) {
        let Losses { dropped, failed, affected, scripts } = &self.losses;
        if dropped.is_empty() {
            return eprintln!(
                "This binary applies the whole log, so nothing will be dropped or denied."
            );
        }
        for (heading, lines) in [
            ("These commands will be DROPPED", dropped),
            ("These later commands FAIL, which some may have done anyway", failed),
            (
                "These later commands are kept, but use those keys, so their results may differ",
                affected,
            ),
        ] {
            eprintln!("{heading}:{}", if lines.is_empty() { " none" } else { "" });
            lines.iter().for_each(|line| eprintln!("  {line}"));
        }
        eprintln!(
            "Later scripts that keep the writes which they made when they first ran: {scripts}\n\
             If a dropped command changes users or functions, any later result may differ.\n\
             Later changes get new revisions, later leases get new IDs, and all sessions end.\n\
             CAUTION: if any node ran another binary, that binary may have acknowledged a dropped \
             command. Try it first, because nothing is lost if it applies the log."
        );
    }
}

/// Asks the operator to type the cluster's name. Without a terminal, the answer is no.
pub fn is_confirmed(name: &str) -> Result<bool> {
    if !io::stdin().is_terminal() {
        return Ok(false);
    }
    eprint!("Type the cluster's name to continue: ");
    io::stderr().flush()?;
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    Ok(line.trim_end_matches(['\r', '\n']) == name)
}
