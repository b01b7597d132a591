//! A node's certificates and passwords, as its settings name them.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftkv_config::{ClientCertificates, PasswordHash, Settings, TlsMode, TlsSettings};
use raftkv_proto::trust::Trust;
use raftkv_sys::tls::{
    connector, identity, mismatch, missing_secret, named, provider, read_password, roots,
    server_name,
};
use raftkv_sys::{pem, text};
use rustls::pki_types::CertificateDer;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{ClientConfig, ServerConfig};
use x509_parser::parse_x509_certificate;

fn acceptor(
    ca: Option<&Path>,
    own: [&Path; 2],
    clients: ClientCertificates,
) -> Result<Arc<ServerConfig>, String> {
    let verifier = match ca.filter(|_| clients != ClientCertificates::Off) {
        Some(ca) => {
            let builder =
                WebPkiClientVerifier::builder_with_provider(roots(ca)?.into(), provider());
            let builder = if clients == ClientCertificates::Optional {
                builder.allow_unauthenticated()
            } else {
                builder
            };
            builder.build().map_err(|error| named(ca, error))?
        }
        None => WebPkiClientVerifier::no_client_auth(),
    };
    let builder = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("ring supports them");
    let (chain, key) = identity(own)?;
    let mut config = builder
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .map_err(|error| mismatch(own, &error))?;
    // Without resumption, every connection's certificate is checked against the current time.
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    Ok(Arc::new(config))
}

/// A node's loaded certificates.
#[derive(Debug)]
pub(crate) struct NodeTls {
    pub(crate) settings: TlsSettings,
    pub(crate) for_clients: Arc<ServerConfig>,
    pub(crate) for_http: Arc<ServerConfig>,
    pub(crate) for_peers: Arc<ServerConfig>,
    pub(crate) to_peers: Option<Arc<ClientConfig>>,
    /// The earliest expiry in the chain, including its CA, in Unix seconds.
    pub(crate) expiry: u64,
    /// Whether that is the expiry of a certificate in `tls.ca_file`.
    pub(crate) is_ca_expiry: bool,
    /// `None` if peers do not use TLS.
    pub(crate) trust: Option<Trust>,
}

impl NodeTls {
    pub(crate) fn load(settings: &TlsSettings) -> Result<Option<Arc<NodeTls>>, String> {
        let (Some(cert), Some(key)) = (&settings.cert_file, &settings.key_file) else {
            return Ok(None);
        };
        let (own, ca) = ([cert, key].map(Path::new), settings.ca_file.as_deref().map(Path::new));
        let chain = identity(own)?.0;
        let cas = ca.map(|ca| pem::read(ca, "certificate")).transpose()?;
        let (expiry, is_ca_expiry) =
            super::trust::expiry(cas.as_deref().unwrap_or_default(), &chain);
        let for_clients = acceptor(ca, own, settings.asked_certificates())?;
        // HTTP/2 serves only gRPC, so a client that offers both versions gets the first.
        let mut for_http = ServerConfig::clone(&for_clients);
        for_http.alpn_protocols = ["http/1.1", "http/1.0", "h2"].map(Vec::from).into();
        Ok(Some(Arc::new(NodeTls {
            settings: settings.clone(),
            for_clients,
            for_http: Arc::new(for_http),
            for_peers: acceptor(ca, own, ClientCertificates::Require)?,
            to_peers: ca.map(|ca| connector(Some(ca), Some(own))).transpose()?,
            expiry,
            is_ca_expiry,
            trust: cas
                .filter(|_| settings.peer != TlsMode::Off)
                .map(|cas| super::trust::describe(&cas, &chain)),
        })))
    }
}

/// The longest path of a Unix socket on Linux.
const SOCKET_PATH_BYTES: usize = 107;

/// Reads the password files and checks the certificates. A relative path is looked up in `base`,
/// the directory of the configuration file, and then in the working directory. That of the Unix
/// socket is always under `base`.
pub fn load_secrets(settings: &mut Settings, base: &Path) -> Result<(), String> {
    let Settings { tls, auth, unix_socket, .. } = settings;
    if let Some(path) = unix_socket {
        *path = base.join(text::expand_home(path.as_ref())).display().to_string();
        if path.len() > SOCKET_PATH_BYTES {
            return Err(format!(
                "client.unix_socket: {path} has more than {SOCKET_PATH_BYTES} bytes"
            ));
        }
    }
    for (key, file) in [
        ("tls.cert_file", &mut tls.cert_file),
        ("tls.key_file", &mut tls.key_file),
        ("tls.ca_file", &mut tls.ca_file),
        ("auth.password_file", &mut auth.password_file),
        ("auth.recovery_password_file", &mut auth.recovery_password_file),
    ] {
        let Some(file) = file else { continue };
        let path = locate(base, file);
        if let Some(problem) =
            missing_secret(&text::expand_home(file.as_ref())).filter(|_| !path.exists())
        {
            return Err(format!("{key}: {problem}"));
        }
        *file = path.display().to_string();
    }
    auth.password = load_password("auth.password_file", auth.password_file.as_deref())?;
    auth.recovery_password =
        load_password("auth.recovery_password_file", auth.recovery_password_file.as_deref())?;
    NodeTls::load(tls).map(drop).map_err(|problem| format!("tls: {problem}"))
}

/// The flags with which `rkv-cli` logs in to a node with these settings. Paths are looked up as in
/// [`load_secrets`].
pub fn login_flags(Settings { tls, auth, .. }: &Settings, base: &Path) -> Vec<String> {
    let has_tls = tls.cert_file.is_some() && tls.client != TlsMode::Off;
    let path = |file: &Option<String>| Some(locate(base, file.as_ref()?));
    let ca = path(&tls.ca_file).filter(|_| has_tls);
    // `raftkvd cert` writes these beside the CA. A node's certificate is valid for a client too.
    let issued = ca.as_ref().map(|ca| ["client.pem", "client.key"].map(|it| ca.with_file_name(it)));
    let [cert, key] = match issued.filter(|files| files.iter().all(|file| file.exists())) {
        _ if !has_tls || tls.client_certificates != ClientCertificates::Require => [None, None],
        Some(files) => files.map(Some),
        None => [path(&tls.cert_file), path(&tls.key_file)],
    };
    let mut flags = Vec::from_iter((has_tls && ca.is_none()).then(|| "--tls".to_owned()));
    let password = path(&auth.password_file);
    for (flag, file) in [("cacert", ca), ("cert", cert), ("key", key), ("password-file", password)]
    {
        flags.extend(file.iter().flat_map(|it| [format!("--{flag}"), it.display().to_string()]));
    }
    flags
}

/// Resolves a configured path: `~/` is the home directory, and a relative path is under `base`
/// unless the file exists only in the working directory.
pub fn locate(base: &Path, file: &str) -> PathBuf {
    let file = text::expand_home(file.as_ref());
    if base.join(&file).exists() || !file.exists() { base.join(file) } else { file }
}

fn load_password(key: &str, file: Option<&str>) -> Result<Option<PasswordHash>, String> {
    let Some(file) = file else { return Ok(None) };
    let password = read_password(Path::new(file)).map_err(|problem| format!("{key}: {problem}"))?;
    if let Some(doubt) = text::password_doubt(&password) {
        let warning = format!("{key}: {file}: {doubt}; clients must send exactly these bytes");
        // At start-up there is no logger yet.
        match log::max_level() {
            log::LevelFilter::Off => drop(writeln!(io::stderr(), "raftkvd: warning: {warning}")),
            _ => log::warn!("{warning}"),
        }
    }
    Ok(Some(PasswordHash::of(&password)))
}

pub(crate) fn is_valid_for(certificate: &CertificateDer<'_>, address: &str) -> bool {
    let parsed = ParsedCertificate::try_from(certificate).ok().zip(server_name(address).ok());
    parsed.is_some_and(|(parsed, name)| rustls::client::verify_server_name(&parsed, &name).is_ok())
}

/// Whether the extended key usage includes `serverAuth`; `None` if there is no such extension.
pub(crate) fn is_server_certificate(certificate: &CertificateDer<'_>) -> Option<bool> {
    Some(parse_x509_certificate(certificate).ok()?.1.extended_key_usage().ok()??.value.server_auth)
}

/// The subject's common name. It is empty unless there is exactly one, in text form.
pub(crate) fn common_name(certificate: &CertificateDer<'_>) -> Box<[u8]> {
    let parsed = parse_x509_certificate(certificate).ok();
    let mut names = parsed.iter().flat_map(|(_, fields)| fields.subject().iter_common_name());
    let only = names.next().filter(|_| names.next().is_none());
    only.and_then(|name| name.as_str().ok()).unwrap_or_default().as_bytes().into()
}
