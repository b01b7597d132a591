//! Reads what `cert` needs to know from existing certificates.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use raftkv_sys::pem;
use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use super::names::{Names, canonical};

/// A certificate that is known to parse.
#[derive(PartialEq)]
pub struct Certificate(CertificateDer<'static>);

impl Certificate {
    /// All certificates in a PEM file.
    pub fn read_all(path: &Path) -> Result<Vec<Certificate>> {
        let parse = |der: CertificateDer<'static>| {
            x509_parser::parse_x509_certificate(&der)
                .with_context(|| path.display().to_string())?;
            Ok(Certificate(der))
        };
        pem::read(path, "certificate").map_err(anyhow::Error::msg)?.into_iter().map(parse).collect()
    }

    /// The first certificate in a PEM file. Any others are intermediates.
    pub fn read(path: &Path) -> Result<Certificate> {
        Ok(Certificate::read_all(path)?.remove(0))
    }

    pub fn der(&self) -> &CertificateDer<'static> {
        &self.0
    }

    pub fn fields(&self) -> X509Certificate<'_> {
        x509_parser::parse_x509_certificate(&self.0).expect("it was parsed when it was read").1
    }

    /// Whether `raftkvd cert` issued this certificate to a node. A client's has no names.
    pub fn is_generated_for_node(&self) -> bool {
        self.fields().subject().to_string().starts_with("CN=raftkv node")
            && !self.names().is_empty()
    }

    /// The host names and IP addresses among the subject alternative names.
    pub fn names(&self) -> Names {
        let fields = self.fields();
        let extension = fields.subject_alternative_name().ok().flatten();
        let names = extension.iter().flat_map(|extension| &extension.value.general_names);
        names
            .filter_map(|name| match *name {
                // A name with a final dot or an address in this field matches no client's request.
                GeneralName::DNSName(name) => Some(name.to_ascii_lowercase())
                    .filter(|name| *name == canonical(name) && name.parse::<IpAddr>().is_err()),
                GeneralName::IPAddress(bytes) => {
                    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                    let address = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                    Some(address.ok()?.to_string())
                }
                _ => None,
            })
            .collect()
    }
}

/// The files in `dir` that are named like `node1.pem`.
pub fn node_files(dir: &Path) -> BTreeSet<PathBuf> {
    let is_numbered = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str());
        let number = name.and_then(|name| name.strip_prefix("node")?.strip_suffix(".pem"));
        number.is_some_and(|number| number.parse::<u64>().is_ok())
    };
    dir.read_dir()
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .filter(is_numbered)
        .collect()
}
