//! Whom a node trusts and who has issued its certificate, so that `status` can tell whether any two
//! nodes could connect again. Open connections are not verified again after a reload.

use serde::{Deserialize, Serialize};

/// Both lists have short digests of public keys and of names.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Trust {
    /// The CAs in `tls.ca_file`.
    pub trusted: Vec<u32>,
    /// The certificates in `tls.cert_file`, and those of the CAs that have issued them. A CA that
    /// the node lacks is known only by its name.
    pub issuers: Vec<u32>,
    /// Whether the certificate breaks [`Trust::USAGE_RULE`].
    pub lacks_usage: bool,
    /// Any other reason why a restart with the present files would not rejoin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

impl Trust {
    /// A node both accepts and makes connections.
    pub const USAGE_RULE: &str =
        "the extended key usage of tls.cert_file must include both serverAuth and clientAuth";

    /// Whether this node would accept the certificate of `other`, which may be itself.
    pub fn accepts(&self, other: &Trust) -> bool {
        other.issuers.iter().any(|issuer| self.trusted.contains(issuer))
    }
}
