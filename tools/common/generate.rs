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
            Err(_) => text = man_page(command).into_bytes(),
        }
        std::process::exit(std::io::stdout().write_all(&text).is_err().into());
    }
}

/// One page with a section for each subcommand.
fn man_page(command: Command) -> String {
    let mut command = command.disable_help_subcommand(true);
    command.build();
    render(&command) + &subcommand_sections(&command)
}

fn subcommand_sections(parent: &Command) -> String {
    let mut text = String::new();
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = command.get_bin_name().unwrap_or(command.get_name()).to_uppercase();
        let page = render(command);
        let sections = page.find(".SH SYNOPSIS").map_or("", |start| &page[start..]);
        text += &format!(".SH \"{name}\"\n{}", sections.replace(".SH ", ".SS "));
        text += &subcommand_sections(command);
    }
    text
}

/// The command's own page, without the list that refers to a page for each subcommand.
fn render(command: &Command) -> String {
    let alone = command.clone().mut_subcommands(|subcommand| subcommand.hide(true));
    let mut page = Vec::new();
    clap_mangen::Man::new(alone).render(&mut page).expect("writing to memory");
    String::from_utf8_lossy(&page).into_owned()
}
