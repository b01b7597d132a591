//! Text and paths as people save and type them.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;

/// Drops a byte order mark, and converts the UTF-16 that one announces. Other bytes are unchanged.
pub fn reader(input: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input)
}

/// Reads a file through [`reader`]. The result need not be UTF-8, as a password is not always.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    reader(File::open(path)?).read_to_end(&mut bytes).map(|_| bytes)
}

/// Like [`read`], for a file that must be text. The error names the first line that is not.
pub fn read_to_string(path: &Path) -> io::Result<String> {
    let bytes = read(path)?;
    let mut lines = (1..).zip(bytes.split(|byte| *byte == b'\n'));
    match lines.find(|(_, line)| line.contains(&0) || str::from_utf8(line).is_err()) {
        Some((number, line)) => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            explain(format!("line {number}: the text is not UTF-8; save it as UTF-8"), line),
        )),
        None => Ok(String::from_utf8_lossy(&bytes).into_owned()),
    }
}

/// Replaces a leading `~` with the home directory, unless the path exists as it is written.
#[cfg(feature = "server")]
pub fn expand_home(path: &Path) -> std::path::PathBuf {
    let home = || std::env::home_dir().filter(|_| !path.exists());
    shellexpand::path::tilde_with_context(path, home).into_owned()
}

/// Describes the first character that an editor hides or shows like an ASCII one. Such text looks
/// correct, so a parser's own error does not help. This never decides that a value is invalid.
pub fn hidden_cause(bytes: &[u8]) -> Option<String> {
    String::from_utf8_lossy(bytes).chars().find_map(|character| {
        let name = match character {
            '\0' => "a null character, as UTF-16 without a byte order mark does",
            '\u{a0}' | '\u{2007}' | '\u{202f}' => "a non-breaking space",
            '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => {
                "an invisible character"
            }
            '\u{2018}' | '\u{2019}' | '\u{201c}'..='\u{201e}' => "a typographic quote",
            _ if character.is_whitespace() && !character.is_ascii() => "a non-ASCII space",
            _ => return None,
        };
        Some(format!("the text contains {name} (U+{:04X})", u32::from(character)))
    })
}

/// An error about `bytes`, followed by their [`hidden_cause`] if they have one.
pub fn explain(problem: impl Display, bytes: &[u8]) -> String {
    hidden_cause(bytes).map_or(problem.to_string(), |cause| format!("{problem}; {cause}"))
}

/// Describes what a password from a file has that its author may not have intended.
pub fn password_doubt(password: &[u8]) -> Option<String> {
    hidden_cause(password).or_else(|| {
        (password.trim_ascii() != password || password.contains(&b'\n'))
            .then(|| "the password starts or ends with whitespace, or has several lines".to_owned())
    })
}

/// The name of an environment variable, unless it is empty and so counts as unset.
pub fn unless_empty(name: &'static str) -> Option<&'static str> {
    std::env::var_os(name).is_none_or(|value| !value.is_empty()).then_some(name)
}
