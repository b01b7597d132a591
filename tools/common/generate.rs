//! `--generate`: man pages and shell completions, for packages.

use std::io::Write as _;

use clap::{Args, Command};

#[derive(Args, Debug)]
pub struct GenerateArguments {
    /// Print the man page or a shell's completions
    #[arg(long, value_name = "WHAT", value_parser = ["man", "bash", "zsh", "fish"], help_heading = None)]
    generate: Option<String>,
}

impl GenerateArguments {
    /// Prints and exits if the flag is given.
    pub fn run(&self, mut command: Command) {
        let Some(what) = &self.generate else { return };
        let (name, mut text) = (command.get_name().to_owned(), Vec::new());
        match what.parse::<clap_complete::Shell>() {
            Ok(shell) => clap_complete::generate(shell, &mut command, name, &mut text),
            Err(_) => clap_mangen::Man::new(command).render(&mut text).expect("writing to memory"),
        }
        std::process::exit(std::io::stdout().write_all(&text).is_err().into());
    }
}
