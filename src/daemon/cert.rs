//! `raftkvd cert`: a private CA and certificates. Existing files are kept, so running it again adds
//! the certificates of new members and clients.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use raftkv::config::NodeConfig;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};

use super::arguments::NodeArguments;
use super::create_file;

const DAY: Duration = Duration::from_secs(86_400);
const CA_DAYS: u16 = 3650;
const DAYS: u16 = 825;

#[derive(clap::Args, Debug)]
pub struct CertArguments {
    #[command(flatten)]
    node: NodeArguments,

    /// Where to write ca.pem, nodeN.pem, client.pem and their keys
    #[arg(long, alias = "out", default_value = "certs")]
    dir: PathBuf,

    /// The name of a client certificate; can be repeated
    #[arg(long, value_name = "NAME", default_value = "client")]
    client: Vec<String>,

    /// An additional name for every node, such as a load balancer's; can be repeated
    #[arg(long, value_name = "NAME")]
    san: Vec<String>,

    /// How long node and client certificates are valid
    #[arg(long, default_value_t = DAYS, value_parser = clap::value_parser!(u16).range(1..=3650))]
    days: u16,
}

pub fn run(arguments: &CertArguments) -> Result<()> {
    // Which member this machine is does not matter here.
    let settings = arguments.node.parse().or_else(|problem| {
        NodeArguments { id: Some(1), ..arguments.node.clone() }.parse().or(Err(problem))
    })?;
    let report = issue_all(arguments, &settings.cluster.nodes)
        .with_context(|| arguments.dir.display().to_string())?;
    println!("{report}Keep ca.key off the nodes; it is needed only to issue certificates.");
    Ok(())
}

/// Creates certificates and a random password, as `--secure` uses them.
pub fn secure(dir: &Path, nodes: &[NodeConfig]) -> Result<()> {
    let arguments = CertArguments {
        node: NodeArguments::default(),
        dir: dir.into(),
        client: vec!["client".to_owned()],
        san: Vec::new(),
        days: DAYS,
    };
    issue_all(&arguments, nodes).with_context(|| dir.display().to_string())?;
    let mut password = [0; 16];
    rand::TryRng::try_fill_bytes(&mut rand::rngs::SysRng, &mut password)?;
    create_file(&dir.join("password"), &(hex::encode(password) + "\n"), 0o600)
}

/// The configuration that uses the files of [`secure`].
pub fn sections(id: u64) -> String {
    format!(
        "[tls]\ncert_file = \"node{id}.pem\"\nkey_file = \"node{id}.key\"\nca_file = \"ca.pem\"\n\n\
         [auth]\npassword_file = \"password\"\n"
    )
}

fn issue_all(arguments: &CertArguments, nodes: &[NodeConfig]) -> Result<String> {
    let CertArguments { dir, days, .. } = arguments;
    fs::create_dir_all(dir)?;
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let mut report = issue(dir, "ca", ca, CA_DAYS, None)?;
    let read = |name: &'static str| fs::read_to_string(dir.join(name)).context(name);
    let issuer = Issuer::from_ca_cert_pem(&read("ca.pem")?, KeyPair::from_pem(&read("ca.key")?)?)?;
    for node in nodes {
        let hosts = [&node.peer, &node.client]
            .into_iter()
            .chain(&node.http)
            .filter_map(|address| Some(address.rsplit_once(':')?.0.trim_matches(['[', ']'])));
        let names: BTreeSet<_> = hosts
            .chain(["localhost", "127.0.0.1"])
            .map(str::to_owned)
            .chain(arguments.san.clone())
            .collect();
        let mut params = CertificateParams::new(Vec::from_iter(names))?;
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        report += &issue(dir, &format!("node{}", node.id), params, *days, Some(&issuer))?;
    }
    for name in &arguments.client {
        let mut params = CertificateParams::default();
        params.extended_key_usages = vec![ClientAuth];
        report += &issue(dir, name, params, *days, Some(&issuer))?;
    }
    Ok(report)
}

fn issue(
    dir: &Path,
    name: &str,
    mut params: CertificateParams,
    days: u16,
    issuer: Option<&Issuer<'_, KeyPair>>,
) -> Result<String> {
    let path = dir.join(format!("{name}.pem"));
    if path.exists() {
        return Ok(format!("kept    {}\n", path.display()));
    }
    let key = KeyPair::generate()?;
    // Two CAs are trusted at once during a rotation, so their names must differ.
    params.distinguished_name.push(
        DnType::CommonName,
        format!("raftkv {name} {}", hex::encode(&key.public_key_raw()[1..5])),
    );
    params.not_before = (SystemTime::now() - DAY).into();
    params.not_after = (SystemTime::now() + DAY * days.into()).into();
    params.key_usages.push(KeyUsagePurpose::DigitalSignature);
    params.use_authority_key_identifier_extension = true;
    let certificate = match issuer {
        Some(issuer) => params.signed_by(&key, issuer)?,
        None => params.self_signed(&key)?,
    };
    create_file(&path.with_extension("key"), &key.serialize_pem(), 0o600)?;
    create_file(&path, &certificate.pem(), 0o644)?;
    Ok(format!("created {}\n", path.display()))
}
