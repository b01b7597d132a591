//! The `[tls]` and `[auth]` sections.

use std::fmt;

use subtle::ConstantTimeEq as _;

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
}

impl TlsSettings {
    /// A key that is unset although the other keys require it.
    pub(super) fn missing_key(&self) -> Option<&'static str> {
        let needs_ca =
            self.peer != TlsMode::Off || self.client_certificates != ClientCertificates::Off;
        match (&self.cert_file, &self.key_file, &self.ca_file) {
            (None, None, None) if self.client_certificates == ClientCertificates::Off => None,
            (None, ..) => Some("tls.cert_file"),
            (_, None, _) => Some("tls.key_file"),
            (.., None) if needs_ca => Some("tls.ca_file"),
            _ => None,
        }
    }
}

#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct AuthSettings {
    pub password_file: Option<String>,
    pub recovery_password_file: Option<String>,
    pub password: Option<PasswordHash>,
    pub recovery_password: Option<PasswordHash>,
}

/// SHA-256, as Redis ACL rules define it. Compared in constant time and never printed.
#[derive(Clone, Copy, Eq)]
pub struct PasswordHash([u8; 32]);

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
