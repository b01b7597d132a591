//! Recognizes what an editor or a copy from a web page adds to a text file without showing it.
//!
//! Such a file looks correct, so the parser's own error does not help. The descriptions here are
//! added to an error or a warning. They never decide that a password or a value is invalid.

/// The advice for a file in UTF-16, which is the default of Windows PowerShell.
pub const UTF16: &str = "the text is encoded as UTF-16; save it as UTF-8";

/// Whether `bytes` start with a UTF-16 byte order mark, or with two ASCII characters in UTF-16.
pub fn is_utf16(bytes: &[u8]) -> bool {
    matches!(
        bytes,
        [0xff, 0xfe, ..]
            | [0xfe, 0xff, ..]
            | [1..128, 0, 1..128, 0, ..]
            | [0, 1..128, 0, 1..128, ..]
    )
}

/// Describes UTF-16, or else the first character that is invisible or looks like an ASCII one.
pub fn hidden_cause(bytes: &[u8]) -> Option<String> {
    if is_utf16(bytes) {
        return Some(UTF16.to_owned());
    }
    str::from_utf8(bytes).ok()?.chars().find_map(|character| {
        let name = match character {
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
