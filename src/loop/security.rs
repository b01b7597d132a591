//! The loop's use of TLS: loading and renewing certificates, and verifying peers.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use raftkv_base::limits;
use raftkv_base::types::{Instant, ServerId};
use raftkv_config::TlsSettings;
use raftkv_node::Input;

use super::Server;
use crate::tls;
use crate::tls::NodeTls;

/// Each costs a signature, so a burst must not hold up heartbeats.
pub(super) const HANDSHAKES_PER_TURN: usize = 4;
const REFUSALS_PER_SECOND: u32 = 20;

/// When the certificate, key and CA files were last modified.
pub(super) type Stamp = [Option<SystemTime>; 3];

fn stamp(settings: &TlsSettings) -> Stamp {
    [&settings.cert_file, &settings.key_file, &settings.ca_file]
        .map(|file| std::fs::metadata(file.as_ref()?).ok()?.modified().ok())
}

/// Logs TLS failures at a bounded rate.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    until: Instant,
    count: u32,
}

impl Refusals {
    pub(crate) fn log(&mut self, now: Instant, address: Option<SocketAddr>, error: &io::Error) {
        if now >= self.until {
            *self = Refusals { until: now.after(Duration::from_secs(1)), count: 0 };
        }
        self.count += 1;
        if self.count <= REFUSALS_PER_SECOND {
            let address = address.map_or("unknown".to_owned(), |address| address.to_string());
            log::warn!("TLS connection refused address={address} reason={:?}", error.to_string());
        }
    }
}

impl Server {
    /// Keeps the previous certificates if peers accept those, and would refuse the new ones.
    pub(super) fn load_certificates(&mut self, settings: &TlsSettings) -> Result<(), String> {
        let (loaded_at, loaded) = (stamp(settings), NodeTls::load(settings));
        let tls = loaded.inspect_err(|problem| {
            self.report_trust(self.clients.tls.clone(), Some(problem.clone()))
        })?;
        let problem_of =
            |tls: &Option<Arc<NodeTls>>| tls.as_ref()?.peer_problem(self.node.settings());
        let problem = problem_of(&tls);
        let has_working = self.clients.tls.as_ref().is_some_and(|it| it.trust.is_some())
            && problem_of(&self.clients.tls).is_none();
        self.report_trust(tls.clone(), problem.clone());
        match problem {
            Some(problem) if has_working => return Err(problem),
            Some(problem) => log::error!("{problem}"),
            None => {}
        }
        (self.clients.tls, self.certificates_stamp, self.refused_stamp) = (tls, loaded_at, None);
        self.clients.retire_connections();
        self.peers.set_tls(self.clients.tls.clone(), self.now);
        if let Some(tls) =
            self.clients.tls.as_ref().filter(|tls| tls.expiry < self.clock.wall().0 / 1000)
        {
            let which =
                if tls.is_ca_expiry { "CA in tls.ca_file" } else { "certificate in tls.cert_file" };
            log::error!("the {which} has expired");
        }
        Ok(())
    }

    /// A restart would load the present files, so `status` judges them and not the ones in use.
    fn report_trust(&mut self, tls: Option<Arc<NodeTls>>, problem: Option<String>) {
        let trust = tls.and_then(|tls| tls.trust.clone()).map(|mut trust| {
            trust.problem = problem.filter(|_| !trust.lacks_usage && trust.accepts(&trust));
            Box::new(trust)
        });
        let trust = trust.filter(|it| it.trusted.len() <= limits::REPORTED_CAS);
        self.handle(Input::Trusted { trust });
    }

    /// Picks up renewed files. It keeps trying those that it has refused, which may become valid.
    pub(super) fn watch_certificates(&mut self) {
        let Some(tls) =
            self.clients.tls.clone().filter(|tls| stamp(&tls.settings) != self.certificates_stamp)
        else {
            return;
        };
        match self.load_certificates(&tls.settings) {
            Ok(()) => log::info!("certificates reloaded"),
            Err(problem) => {
                let refused = Some(stamp(&tls.settings));
                if std::mem::replace(&mut self.refused_stamp, refused) != refused {
                    log::warn!("keeping the previous certificates: {problem}");
                }
            }
        }
    }

    /// The handshake has verified the chain. This ties the certificate to the member.
    pub(super) fn check_peer_certificate(&self, slot: usize, sender: ServerId) -> io::Result<()> {
        let Some(certificate) =
            self.peers.transport(slot).and_then(|transport| transport.certificate())
        else {
            return Ok(());
        };
        let (settings, peers) = (self.node.settings(), self.node.peers());
        let member = self.node.raft().membership().member(sender).map(|member| &member.peer);
        let address = member
            .or(peers.iter().find(|peer| peer.id == sender).map(|peer| &peer.address))
            .filter(|address| !address.is_empty());
        let mut configured =
            settings.cluster.nodes.iter().map(|node| &node.peer).chain(&settings.join);
        let problem = match (tls::is_server_certificate(certificate), address) {
            (Some(false), _) => "is a client certificate, without serverAuth".to_owned(),
            (_, Some(address)) if tls::is_valid_for(certificate, address) => return Ok(()),
            (_, Some(address)) => format!("is not valid for its address {address}"),
            // A joining or lagging node learns the membership from a leader that it does not know.
            (Some(true), None) => return Ok(()),
            (None, None) if configured.any(|address| tls::is_valid_for(certificate, address)) => {
                return Ok(());
            }
            (None, None) => "has neither serverAuth nor the name of a configured member".to_owned(),
        };
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("the certificate of peer {sender} {problem}"),
        ))
    }

    /// A node that has a leader learns of new members from it, so it has no need to trust a
    /// certificate that it cannot match with an address.
    pub(super) fn is_unverifiable(&self, slot: usize, peer: ServerId) -> bool {
        let raft = self.node.raft();
        let has_tls = self.peers.transport(slot).is_some_and(|transport| !transport.is_plain());
        has_tls
            && raft.has_quorum_contact(self.now)
            && raft.leader() != Some(peer)
            && raft.relevant_members().iter().all(|member| member.id != peer)
    }
}
