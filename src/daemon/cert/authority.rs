//! The CA in a directory, and the certificates that it signs.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use raftkv_sys::text::read_to_string;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PublicKeyData, SubjectPublicKeyInfo,
};

use super::certificate::Certificate;
use super::names::Names;
use crate::daemon::create_file;

const DAY: Duration = Duration::from_secs(86_400);
const CA_DAYS: u16 = 3650;

/// How long new certificates are valid.
#[derive(Clone, Copy)]
pub struct Lifetime {
    pub days: u16,
    /// A node's certificate ends with the CA instead. Browsers limit the lifetime of a server's
    /// certificate, but if only peers see it, an earlier end would only stop the cluster.
    pub nodes_follow_ca: bool,
}

pub struct Authority {
    pub path: PathBuf,
    pub certificate: Certificate,
    issuer: Issuer<'static, KeyPair>,
    lifetime: Lifetime,
}

impl Authority {
    /// Creates a CA's certificate at `path`, and its key.
    pub fn create(path: &Path) -> Result<()> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let end = SystemTime::now() + DAY * CA_DAYS.into();
        create_pair(path, |key| {
            Ok(complete(params, unique_name(path, key), key, end).self_signed(key)?.pem())
        })
    }

    /// Loads the CA. During a rotation the file has two certificates, and the key selects one.
    pub fn open(path: &Path, lifetime: Lifetime) -> Result<Authority> {
        let key_path = path.with_extension("key");
        let keys = raftkv_sys::pem::read(&key_path, "unencrypted private key");
        let key: rustls::pki_types::PrivateKeyDer<'_> = keys.map_err(anyhow::Error::msg)?.remove(0);
        let key = KeyPair::try_from(&key);
        let key = key.with_context(|| key_path.display().to_string())?;
        let has_key = |it: &Certificate| {
            *it.fields().public_key().subject_public_key.data == *key.der_bytes()
        };
        let certificate = Certificate::read_all(path)?.into_iter().find(has_key).with_context(|| {
            format!(
                "{} does not belong to any certificate in {}; after replacing the CA, use the new \
                 CA's directory or key",
                key_path.display(),
                path.display()
            )
        })?;
        let issuer = Issuer::from_ca_cert_der(certificate.der(), key)?;
        Ok(Authority { path: path.to_owned(), certificate, issuer, lifetime })
    }

    /// Whether the CA expires more than a day before the certificates that it signs now.
    pub fn expires_early(&self) -> bool {
        let left = self.certificate.fields().validity().time_to_expiration();
        left.is_none_or(|left| left.whole_days() + 1 < i64::from(self.lifetime.days))
    }

    /// Whether `certificate` is a node's from this CA, so that [`Authority::reissue`] loses
    /// nothing.
    pub fn can_reissue(&self, certificate: &Certificate) -> bool {
        certificate.is_generated_for_node()
            && certificate.fields().issuer().as_raw()
                == self.certificate.fields().subject().as_raw()
    }

    /// Creates a key and a certificate: a node's with `names`, or else a client's.
    pub fn issue(&self, path: &Path, names: Option<&Names>) -> Result<()> {
        create_pair(path, |key| self.sign(path, names, key))
    }

    /// Replaces a node's certificate with one for the same key. Only one file changes, and it
    /// changes atomically, so a running node never reads a certificate and a key that do not match.
    pub fn reissue(&self, path: &Path, old: &Certificate, names: &Names) -> Result<()> {
        let key = SubjectPublicKeyInfo::from_der(old.fields().public_key().raw)?;
        let pem = self.sign(path, Some(names), &key)?;
        replace_first_certificate(path, &pem).with_context(|| path.display().to_string())
    }

    fn sign(&self, path: &Path, names: Option<&Names>, key: &impl PublicKeyData) -> Result<String> {
        let mut params =
            CertificateParams::new(Vec::from_iter(names.into_iter().flatten().cloned()))?;
        params.extended_key_usages =
            if names.is_some() { vec![ServerAuth, ClientAuth] } else { vec![ClientAuth] };
        let end = match names.is_some() && self.lifetime.nodes_follow_ca {
            true => self.certificate.fields().validity().not_after.to_datetime().into(),
            false => SystemTime::now() + DAY * self.lifetime.days.into(),
        };
        // A client's name can select its user. A node's has spaces, so it is never a user's.
        let name = match names {
            Some(_) => unique_name(path, key),
            None => path.file_stem().unwrap_or_default().display().to_string(),
        };
        Ok(complete(params, name, key, end).signed_by(key, &self.issuer)?.pem())
    }
}

/// Two CAs are trusted at once during a rotation, so their names must differ.
fn unique_name(path: &Path, key: &impl PublicKeyData) -> String {
    let name = path.file_stem().unwrap_or_default().display();
    format!("raftkv {name} {}", hex::encode(&key.der_bytes()[1..5]))
}

/// Adds the fields that all certificates have.
fn complete(
    mut params: CertificateParams,
    name: String,
    key: &impl PublicKeyData,
    end: SystemTime,
) -> CertificateParams {
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = (SystemTime::now() - DAY).into();
    params.not_after = end.into();
    // The default is derived from the key, and would repeat in a reissued certificate.
    let since_1970 = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64;
    params.serial_number =
        Some([&since_1970.to_be_bytes(), &key.der_bytes()[1..9]].concat().into());
    params.key_usages.push(KeyUsagePurpose::DigitalSignature);
    params.use_authority_key_identifier_extension = true;
    params
}

/// Writes a new key, and at `path` the certificate that `sign` makes for it.
fn create_pair(path: &Path, sign: impl FnOnce(&KeyPair) -> Result<String>) -> Result<()> {
    let key_path = path.with_extension("key");
    ensure!(
        !key_path.exists(),
        "{} exists without {}; restore that file, or delete the key to get a new pair",
        key_path.display(),
        path.display()
    );
    let key = KeyPair::generate()?;
    let pem = sign(&key)?;
    create_file(&key_path, &key.serialize_pem(), 0o600)?;
    create_file(path, &pem, 0o644)
}

/// Keeps the file's other contents, its owner and mode, and any symlink to it.
fn replace_first_certificate(path: &Path, pem: &str) -> Result<()> {
    let (path, text) = (path.canonicalize()?, read_to_string(path)?);
    let (before, rest) = text.split_once("-----BEGIN CERTIFICATE-----").context("not PEM")?;
    let (_, after) = rest.split_once("-----END CERTIFICATE-----").context("not PEM")?;
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(&path))?;
    write!(file, "{before}{}{after}", pem.trim_end())?;
    let old = fs::metadata(&path)?;
    fchown(file.as_file(), Some(old.uid()), Some(old.gid())).context("cannot keep its owner")?;
    file.as_file().set_permissions(old.permissions())?;
    file.as_file().sync_all()?;
    file.persist(&path).map_err(|failed| failed.error)?;
    Ok(())
}
