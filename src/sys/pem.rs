//! Reads PEM files as tools, editors and deployment systems leave them.
//!
//! Blocks are found by their markers, so line breaks do not matter. No error quotes the file, which may
//! hold a private key.

use std::path::Path;

use rustls::pki_types::pem::PemObject;

use crate::text;
use crate::tls::{named, read_secret};

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";

/// The kinds of block that would otherwise be skipped without a word, each with a word of what the caller
/// may want, and the remedy.
const UNSUPPORTED: [(&str, &str, &str); 5] = [
    ("TRUSTED CERTIFICATE", "certificate", "convert it with `openssl x509`"),
    ("X509 CERTIFICATE", "certificate", "convert it with `openssl x509`"),
    ("PKCS7", "certificate", "convert it with `openssl pkcs7 -print_certs`"),
    ("ENCRYPTED PRIVATE KEY", "key", "decrypt it with `openssl pkey`"),
    ("OPENSSH PRIVATE KEY", "key", "convert it with `ssh-keygen -p -m PKCS8`"),
];

/// All items of this type in a file, which must have one. `what` names the type.
pub fn read<T: PemObject>(path: &Path, what: &str) -> Result<Vec<T>, String> {
    let bytes = read_secret(path, what)?;
    // A byte order mark remains from a file that was appended, and escaped line breaks from JSON.
    let text = String::from_utf8_lossy(&bytes).replace('\u{feff}', "");
    let text = text.replace("\\n", "\n").replace("\\r", "");
    let lines: Vec<_> = text.lines().filter(|line| !line.trim_start().starts_with('#')).collect();
    let items = parse(&lines.join("\n"), what).and_then(|items| match bytes.first() {
        _ if !items.is_empty() => Ok(items),
        Some(0x30) => Err(format!(
            "contains no {what} in PEM format; if it is DER or PKCS #12, convert it with openssl"
        )),
        _ => Err(format!("contains no {what} in PEM format")),
    });
    items.map_err(|problem| named(path, text::explain(problem, text.as_bytes())))
}

fn parse<T: PemObject>(text: &str, what: &str) -> Result<Vec<T>, String> {
    let mut items = Vec::new();
    for (number, block) in (1..).zip(text.split(BEGIN).skip(1)) {
        let damaged = || format!("PEM block {number} is damaged or incomplete");
        let (label, rest) = block.split_once(DASHES).ok_or_else(damaged)?;
        let (body, _) = rest.split_once(&format!("{END}{label}{DASHES}")).ok_or_else(damaged)?;
        let kind = if body.contains("Proc-Type:") { "ENCRYPTED PRIVATE KEY" } else { label };
        match UNSUPPORTED.iter().find(|it| it.0 == kind) {
            Some((kind, wanted, remedy)) if what.ends_with(wanted) => {
                return Err(format!(
                    "PEM block {number} is of the kind {kind}, but must be one {what}; {remedy}"
                ));
            }
            Some(_) => continue,
            None => {}
        }
        let body: String = body.split_ascii_whitespace().collect();
        let clean = format!("{BEGIN}{label}{DASHES}\n{body}\n{END}{label}{DASHES}\n");
        for item in T::pem_slice_iter(clean.as_bytes()) {
            items.push(item.map_err(|_| damaged())?);
        }
    }
    match text.matches(END).count() > text.matches(BEGIN).count() {
        true => Err("a PEM block lacks its BEGIN line".to_owned()),
        false => Ok(items),
    }
}
