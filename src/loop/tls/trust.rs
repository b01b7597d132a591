//! Finds the CAs that have issued a node's certificate, and whether its peers would accept it.

use raftkv_config::Settings;
use raftkv_proto::trust::Trust;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConnection, Connection, RootCertStore, ServerConnection};
use x509_parser::certificate::X509Certificate;
use x509_parser::parse_x509_certificate;

use super::NodeTls;

fn parsed<'a>(all: &'a [CertificateDer<'_>]) -> impl Iterator<Item = X509Certificate<'a>> {
    all.iter().filter_map(|der| Some(parse_x509_certificate(der).ok()?.1))
}

/// Errors about dates and key usages do not depend on the CA.
fn has_issued(ca: &CertificateDer<'_>, chain: &[CertificateDer<'_>]) -> bool {
    let Some(Ok(own)) = chain.first().map(ParsedCertificate::try_from) else { return true };
    let (mut roots, now) = (RootCertStore::empty(), UnixTime::now());
    roots.add_parsable_certificates([ca.clone()]);
    let algorithms = raftkv_sys::tls::provider().signature_verification_algorithms.all;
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

fn not_after(certificate: &X509Certificate<'_>) -> u64 {
    certificate.validity().not_after.timestamp().max(0) as u64
}

/// When the last path from `ca` through its issuers among `cas` expires. `depth` ends a cycle.
fn path_expiry(ca: &X509Certificate<'_>, cas: &[X509Certificate<'_>], depth: usize) -> u64 {
    let has_issuer = depth > 0 && ca.issuer() != ca.subject();
    let issuers = cas.iter().filter(|it| has_issuer && it.subject() == ca.issuer());
    not_after(ca).min(issuers.map(|it| path_expiry(it, cas, depth - 1)).max().unwrap_or(u64::MAX))
}

/// When clients stop accepting the chain, and whether one of `cas` is the reason. A renewed CA can
/// be in the file twice, so the latest of those that have issued the chain counts.
pub(super) fn expiry(cas: &[CertificateDer<'_>], chain: &[CertificateDer<'_>]) -> (u64, bool) {
    let own = parsed(chain).map(|it| not_after(&it)).min().unwrap_or(0);
    let issuers: Vec<_> = cas.iter().filter(|ca| has_issued(ca, chain)).cloned().collect();
    let all: Vec<_> = parsed(cas).collect();
    let of_ca = parsed(&issuers).map(|ca| path_expiry(&ca, &all, 4)).max().unwrap_or(u64::MAX);
    (own.min(of_ca), of_ca < own)
}

pub(super) fn describe(cas: &[CertificateDer<'_>], chain: &[CertificateDer<'_>]) -> Trust {
    let key = |it: X509Certificate<'_>| crc32fast::hash(it.public_key().raw);
    let names: Vec<_> = parsed(cas).map(|ca| crc32fast::hash(ca.subject().as_raw())).collect();
    let own_cas: Vec<_> = cas.iter().filter(|ca| has_issued(ca, chain)).cloned().collect();
    let top = parsed(chain).last().map(|it| crc32fast::hash(it.issuer().as_raw()));
    let unknown = top.filter(|name| !names.contains(name));
    let lacks_usage = parsed(chain).next().is_some_and(|own| {
        let usage = own.extended_key_usage().ok().flatten();
        usage.is_some_and(|usage| !usage.value.server_auth || !usage.value.client_auth)
    });
    Trust {
        issuers: parsed(&own_cas).chain(parsed(chain)).map(key).chain(unknown).collect(),
        trusted: parsed(cas).map(key).chain(names).collect(),
        lacks_usage,
        problem: None,
    }
}

/// Why a node with the same `tls.ca_file` would refuse this node's certificate.
pub fn peer_problem(settings: &Settings) -> Option<String> {
    NodeTls::load(&settings.tls).ok()??.peer_problem(settings)
}

impl NodeTls {
    /// See [`peer_problem`]. The handshake decides, and the usual mistakes get their own advice.
    pub(crate) fn peer_problem(&self, settings: &Settings) -> Option<String> {
        let trust = self.trust.as_ref()?;
        if trust.lacks_usage {
            return Some(Trust::USAGE_RULE.to_owned());
        }
        if !trust.accepts(trust) {
            return Some(
                "no CA in tls.ca_file has issued tls.cert_file, so new connections between nodes will \
                 fail; to change the CA, append the new one and keep the old one until every node has \
                 a new certificate"
                    .to_owned(),
            );
        }
        let address = &settings.own().peer;
        let error =
            self.meet_itself(address).err().filter(|_| !settings.would_bootstrap_alone())?;
        Some(format!(
            "the other nodes would refuse tls.cert_file at the peer address {address}: {error}"
        ))
    }

    /// Runs a handshake in memory, between this node and itself at `address`.
    fn meet_itself(&self, address: &str) -> Result<(), Box<dyn std::error::Error>> {
        let Some(to_peers) = self.to_peers.clone() else { return Ok(()) };
        let client = ClientConnection::new(to_peers, raftkv_sys::tls::server_name(address)?)?;
        let server = ServerConnection::new(self.for_peers.clone())?;
        let mut sides = [Connection::from(client), server.into()];
        while sides[0].wants_write() {
            let mut bytes = Vec::new();
            sides[0].write_tls(&mut bytes)?;
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                sides[1].read_tls(&mut rest)?;
                sides[1].process_new_packets()?;
            }
            if !sides[0].wants_write() {
                sides.swap(0, 1);
            }
        }
        Ok(())
    }
}
