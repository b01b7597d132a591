//! Loading certificates, keys and passwords. Every error names its file, and quotes no secret.

use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};

use crate::{pem, text};

pub fn named(path: &Path, problem: impl Display) -> String {
    format!("{}: {problem}", path.display())
}

#[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds without CMake")]
pub fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// The contents of a password file, without trailing line breaks.
pub fn read_password(path: &Path) -> Result<Vec<u8>, String> {
    let mut password = read_secret(path, "password")?;
    while password.pop_if(|byte| matches!(byte, b'\n' | b'\r')).is_some() {}
    if password.is_empty() { Err(named(path, "the password is empty")) } else { Ok(password) }
}

/// The error for a name that leads to no file, if that name may be the secret that belongs in the file.
pub fn missing_secret(name: &Path) -> Option<&'static str> {
    const EXTENSIONS: [&str; 10] =
        ["pem", "key", "crt", "cer", "cert", "txt", "pw", "pass", "password", "new"];
    let is_path = name.ancestors().skip(1).any(|dir| dir.parent().is_some() && dir.is_dir())
        || name.extension().is_some_and(|it| EXTENSIONS.iter().any(|known| it == *known))
        || name.ends_with("password");
    (!is_path).then_some(
        "expected the name of a file, but there is none with this name; it is not shown, because it \
         may be the secret itself",
    )
}

pub(crate) fn read_secret(path: &Path, what: &str) -> Result<Vec<u8>, String> {
    text::read(path).map_err(|error| match missing_secret(path).filter(|_| !path.exists()) {
        Some(problem) => format!("the {what} file: {problem}"),
        None => named(path, error),
    })
}

pub fn identity(
    [cert, key]: [&Path; 2],
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), String> {
    Ok((pem::read(cert, "certificate")?, pem::read(key, "unencrypted private key")?.remove(0)))
}

pub fn mismatch([cert, key]: [&Path; 2], error: &rustls::Error) -> String {
    named(cert, format!("cannot be used with the key {}: {error}", key.display()))
}

pub fn roots(path: &Path) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    pem::read(path, "certificate")?
        .into_iter()
        .try_for_each(|ca| roots.add(ca))
        .map_err(|error| named(path, error))?;
    Ok(roots)
}

/// The configuration of outgoing connections. Without `ca`, the system's CAs are trusted.
pub fn connector(ca: Option<&Path>, own: Option<[&Path; 2]>) -> Result<Arc<ClientConfig>, String> {
    let mut roots = ca.map_or(Ok(RootCertStore::empty()), roots)?;
    if ca.is_none() {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("ring supports them")
        .with_root_certificates(roots);
    let mut config = match own {
        Some(files) => identity(files).and_then(|(chain, key)| {
            builder.with_client_auth_cert(chain, key).map_err(|error| mismatch(files, &error))
        })?,
        None => builder.with_no_client_auth(),
    };
    config.resumption = rustls::client::Resumption::disabled();
    Ok(Arc::new(config))
}

/// The same configuration for a client that has no certificate.
pub fn without_certificate(config: &ClientConfig) -> Arc<ClientConfig> {
    let anonymous = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("ring supports them")
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let mut config = config.clone();
    config.client_auth_cert_resolver = anonymous.client_auth_cert_resolver;
    Arc::new(config)
}

/// The name that the certificate of `host:port` must have.
pub fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)
}
