//! Finds the CAs that have issued a node's certificate.

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, RootCertStore};
use x509_parser::parse_x509_certificate;

use super::NodeTls;
use crate::config::Settings;
use crate::proto::trust::Trust;

fn digest(certificate: &CertificateDer<'_>) -> Option<u32> {
    Some(crc32fast::hash(parse_x509_certificate(certificate).ok()?.1.public_key().raw))
}

/// Errors about dates and key usages do not depend on the CA, and are reported elsewhere.
fn has_issued(ca: &CertificateDer<'_>, chain: &[CertificateDer<'_>]) -> bool {
    let Some(Ok(own)) = chain.first().map(ParsedCertificate::try_from) else { return true };
    let (mut roots, now) = (RootCertStore::empty(), UnixTime::now());
    roots.add_parsable_certificates([ca.clone()]);
    let algorithms = super::provider().signature_verification_algorithms.all;
    match verify_server_cert_signed_by_trust_anchor(&own, &roots, &chain[1..], now, algorithms) {
        Err(rustls::Error::InvalidCertificate(error)) => !matches!(
            error,
            CertificateError::UnknownIssuer
                | CertificateError::BadSignature
                | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
        ),
        _ => true,
    }
}

pub(super) fn describe(cas: &[CertificateDer<'_>], chain: &[CertificateDer<'_>]) -> Trust {
    let issuers = cas.iter().filter(|ca| has_issued(ca, chain)).chain(chain);
    Trust {
        trusted: cas.iter().filter_map(digest).collect(),
        issuers: issuers.filter_map(digest).collect(),
    }
}

/// A warning if `tls.ca_file` lacks the CA of the node's own certificate.
pub fn ca_warning(settings: &Settings) -> Option<&'static str> {
    warning(NodeTls::load(&settings.tls).ok()??.trust.as_ref()?)
}

/// The same for files that have been loaded.
pub(crate) fn warning(trust: &Trust) -> Option<&'static str> {
    (!trust.accepts(trust)).then_some(
        "no CA in tls.ca_file has issued tls.cert_file, so new connections between nodes will fail; \
         to change the CA, append the new one and keep the old one until every node has a new \
         certificate",
    )
}
