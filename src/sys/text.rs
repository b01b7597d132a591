//! Text and paths as people save and type them.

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

/// Like [`read`]. The error for a byte that is not UTF-8 names its line.
pub fn read_to_string(path: &Path) -> io::Result<String> {
    String::from_utf8(read(path)?).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = valid.split(|byte| *byte == b'\n').count();
        io::Error::other(format!("line {line}: the text is not UTF-8; save it as UTF-8"))
    })
}

/// Replaces a leading `~` with the home directory, unless the path exists as it is written.
#[cfg(feature = "server")]
pub fn expand_home(path: &Path) -> std::path::PathBuf {
    if path.exists() { path.to_owned() } else { shellexpand::path::tilde(path).into_owned() }
}

/// Describes the first character that an editor hides or shows like an ASCII one. Such text looks
/// correct, so a parser's own error does not help. This never decides that a value is invalid.
pub fn hidden_cause(bytes: &[u8]) -> Option<String> {
    str::from_utf8(bytes).ok()?.chars().find_map(|character| {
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

/// Describes what a password from a file has that its author may not have intended.
pub fn password_doubt(password: &[u8]) -> Option<String> {
    hidden_cause(password).or_else(|| {
        (password.trim_ascii() != password || password.contains(&b'\n'))
            .then(|| "the password starts or ends with whitespace, or has several lines".to_owned())
    })
}
