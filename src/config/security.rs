//! The `[tls]` and `[auth]` sections.

use std::fmt;

use raftkv_proto::address::is_loopback;
use raftkv_proto::unready::OPT_OUT;
use subtle::ConstantTimeEq as _;

use super::Settings;

/// Protected mode: what a node may offer to other hosts without a secret.
impl Settings {
    /// Fails if this node is configured with a peer that it must not talk to. A deployment with
    /// its own way to create certificates passes that as `advice`.
    pub fn check_peer_protection(&self, advice: Option<&str>) -> Result<(), String> {
        let listed = self.cluster.nodes.iter().filter(|_| !self.is_standalone).map(|it| &it.peer);
        listed.chain(&self.join).try_for_each(|address| self.check_peer_with(address, advice))
    }

    /// Fails if a peer at this address would be on another host, and unverified.
    pub fn check_peer(&self, address: &str) -> Result<(), String> {
        self.check_peer_with(address, None)
    }

    fn check_peer_with(&self, address: &str, advice: Option<&str>) -> Result<(), String> {
        let dials_tls = self.tls.cert_file.is_some() && self.tls.peer >= TlsMode::Prefer;
        if !self.auth.is_protected || dials_tls || is_loopback(address) {
            return Ok(());
        }
        let advice = advice.unwrap_or(
            "create certificates with `raftkvd cert -c FILE`, set tls.cert_file, tls.key_file and \
             tls.ca_file, leave tls.peer at \"require\", and set tls.client and tls.http to \"off\" \
             for clients without TLS",
        );
        Err(format!(
            "the peer address {address} is not on loopback, and without TLS between the nodes any \
             host could take a member's place; {advice}; {OPT_OUT}"
        ))
    }

    /// Whether HTTP clients on other hosts may get in without a login, but not under every name.
    pub fn may_refuse_host_names(&self) -> bool {
        !self.auth.is_protected
            && self.auth.password_file.is_none()
            && self.allowed_hosts.is_empty()
            && self.http_listen().is_some_and(|address| !is_loopback(address))
    }

    /// A port on which protected mode turns other hosts away, unless they have a password.
    pub fn guarded_listener(&self) -> Option<&str> {
        let ports =
            [(Some(self.client_listen().0), self.tls.client), (self.http_listen(), self.tls.http)];
        let unverified =
            ports.into_iter().filter(|(_, mode)| !self.tls.requires_certificate(*mode));
        let mut addresses = unverified.filter_map(|(address, _)| address);
        addresses.find(|address| self.auth.is_protected && !is_loopback(address))
    }
}

/// The modes are in the order of a migration from plaintext.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsMode {
    Off,
    /// Accepts both, and dials in plaintext.
    Accept,
    /// Accepts both, and dials with TLS.
    Prefer,
    #[default]
    Require,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum ClientCertificates {
    #[default]
    Off,
    Optional,
    Require,
}

#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct TlsSettings {
    pub cert_file: Option<String>,
    pub key_file: Option<String>,
    pub ca_file: Option<String>,
    pub client: TlsMode,
    pub peer: TlsMode,
    pub http: TlsMode,
    pub client_certificates: ClientCertificates,
    /// The common name of a client's certificate selects its user.
    pub certificate_login: bool,
}

impl TlsSettings {
    /// Whether clients are asked for a certificate. A login by certificate implies that they are.
    pub fn asked_certificates(&self) -> ClientCertificates {
        match self.client_certificates {
            ClientCertificates::Off if self.certificate_login => ClientCertificates::Optional,
            configured => configured,
        }
    }

    /// Whether a port with this mode serves only clients with a verified certificate.
    pub fn requires_certificate(&self, mode: TlsMode) -> bool {
        mode == TlsMode::Require && self.client_certificates == ClientCertificates::Require
    }

    /// A key that is unset although the other keys require it.
    pub(super) fn missing_key(&self) -> Option<&'static str> {
        let verifies_clients = self.asked_certificates() != ClientCertificates::Off;
        let needs_ca = self.peer != TlsMode::Off || verifies_clients;
        match (&self.cert_file, &self.key_file, &self.ca_file) {
            (None, None, None) if !verifies_clients => None,
            (None, ..) => Some("tls.cert_file"),
            (_, None, _) => Some("tls.key_file"),
            (.., None) if needs_ca => Some("tls.ca_file"),
            _ => None,
        }
    }
}

#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct AuthSettings {
    /// Other hosts are served only if they have a password or a certificate.
    pub is_protected: bool,
    pub password_file: Option<String>,
    pub recovery_password_file: Option<String>,
    pub password: Option<PasswordHash>,
    pub recovery_password: Option<PasswordHash>,
}

/// SHA-256, as Redis ACL rules define it. Compared in constant time and never printed.
#[derive(Clone, Copy, Eq)]
pub struct PasswordHash(pub(crate) [u8; 32]);

impl PasswordHash {
    pub fn of(password: &[u8]) -> PasswordHash {
        PasswordHash(
            ring::digest::digest(&ring::digest::SHA256, password)
                .as_ref()
                .try_into()
                .expect("SHA-256 has 32 bytes"),
        )
    }

    pub fn from_hex(digits: &str) -> Option<PasswordHash> {
        hex::FromHex::from_hex(digits).ok().map(PasswordHash).filter(|hash| hash.to_hex() == digits)
    }

    pub fn to_hex(self) -> String {
        hex::encode(self.0)
    }
}

impl PartialEq for PasswordHash {
    fn eq(&self, other: &PasswordHash) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(redacted)")
    }
}
