//! Chooses where the credentials come from, in botocore's order.
//!
//! The first source that is configured is the only one, for as long as the process runs. If it
//! fails, or is not supported, the request fails. Trying the next source would sign as another
//! identity, usually the machine's role, which may have other permissions and keys.

use std::net::IpAddr;
use std::time::Duration;

use reqsign_aws_v4::{
    AssumeRoleCredentialProvider, AssumeRoleWithWebIdentityCredentialProvider, Credential,
    ECSCredentialProvider, EnvCredentialProvider, IMDSv2CredentialProvider,
    ProcessCredentialProvider, RequestSigner, SSOCredentialProvider, StaticCredentialProvider,
};
use reqsign_core::time::Timestamp;
use reqsign_core::{Context, Error, ProvideCredential, Signer};
use ureq::http::Uri;

use super::request::agent;
use super::settings::{EMPTY, Section, Settings, host};
use super::system::{Program, System, describe, variable};
use crate::ErrorKind;

const ADVICE: &str = "use a profile with `credential_process = aws configure export-credentials \
                      --profile NAME`, where NAME is this one";
const KEY_ID: &str = "aws_access_key_id";
const SECRET_KEY: &str = "aws_secret_access_key";
const TOKEN_FILE: &str = "web_identity_token_file";
const RELATIVE_URI: &str = "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI";
const FULL_URI: &str = "AWS_CONTAINER_CREDENTIALS_FULL_URI";

/// The hosts beside loopback that may get a container's token without TLS.
const AGENT_HOSTS: [&str; 4] = ["localhost", "169.254.170.2", "169.254.170.23", "[fd00:ec2::23]"];
/// A longer chain of roles is taken for a cycle.
const MOST_ROLES: usize = 16;

#[derive(Clone, Debug)]
pub(crate) enum Source {
    Variables,
    /// The role, the token's file and the session's name.
    WebIdentity(Option<String>, String, Option<String>),
    /// The role of the profile with this name, which another source assumes.
    Role(String, Box<Source>),
    SingleSignOn(String),
    /// The keys in the profile with this name.
    Keys(String),
    Process(Vec<String>),
    Container,
    Instance,
}

impl Source {
    pub(crate) fn choose(settings: &Settings) -> Result<Source, String> {
        let name = &settings.name;
        let profile = settings.profile(name).or((name == "default").then(Section::new));
        let profile =
            profile.ok_or_else(|| settings.unreadable.clone().unwrap_or(missing(name)))?;
        if variable("AWS_ACCESS_KEY_ID").is_some() {
            Ok(Source::Variables)
        } else if has_role(&profile) {
            Source::of_role(settings, name, &profile, 1)
        } else if let Some(source) = Source::of_profile(settings, name, |key| settings.get(key))? {
            Ok(source)
        } else if let Some(problem) = settings.unreadable.clone().or_else(old_file) {
            Err(problem)
        } else if variable(RELATIVE_URI).or_else(|| variable(FULL_URI)).is_some() {
            Ok(Source::Container)
        } else {
            Ok(Source::Instance)
        }
    }

    /// `identity` looks up the settings of web identity, which can come from variables.
    fn of_profile(
        settings: &Settings,
        name: &str,
        identity: impl Fn(&str) -> Option<String>,
    ) -> Result<Option<Source>, String> {
        settings.check(name)?;
        let profile = settings.profile(name).unwrap_or_default();
        Ok(Some(if let Some(file) = identity(TOKEN_FILE) {
            Source::WebIdentity(identity("role_arn"), file, identity("role_session_name"))
        } else if ["sso_account_id", "sso_role_name"].iter().any(|key| profile.contains_key(*key)) {
            Source::SingleSignOn(name.to_owned())
        } else if settings.credentials(name).is_some_and(|it| it.contains_key(KEY_ID)) {
            Source::Keys(name.to_owned())
        } else if profile.contains_key("login_session") {
            return Err(unsupported(name, "login_session"));
        } else if let Some(command) = profile.get("credential_process") {
            let words = shlex::split(command).filter(|words| !words.is_empty());
            Source::Process(words.ok_or("credential_process has a quote that is not closed")?)
        } else if profile.contains_key(KEY_ID) {
            Source::Keys(name.to_owned())
        } else if let Some((_, key)) = profile.iter().find(|(key, _)| key.starts_with(EMPTY)) {
            return Err(format!(
                "{key} in the profile \"{name}\" is empty; give it a value, or remove it"
            ));
        } else if profile.contains_key(SECRET_KEY) {
            Source::Keys(name.to_owned())
        } else {
            return Ok(None);
        }))
    }

    fn of_role(
        settings: &Settings,
        name: &str,
        profile: &Section,
        roles: usize,
    ) -> Result<Source, String> {
        let get = |key| profile.get(key).map(String::as_str);
        let source = match (get("source_profile"), get("credential_source")) {
            _ if get("mfa_serial").is_some() => return Err(unsupported(name, "mfa_serial")),
            (None, Some("Environment")) => Source::Variables,
            (None, Some("EcsContainer")) => Source::Container,
            (None, Some("Ec2InstanceMetadata")) => Source::Instance,
            (Some(next), None) if roles < MOST_ROLES => {
                let found = settings.profile(next).ok_or_else(|| missing(next))?;
                match has_role(&found) && !found.contains_key(KEY_ID) {
                    true => Source::of_role(settings, next, &found, roles + 1)?,
                    false => Source::of_profile(settings, next, |key| found.get(key).cloned())?
                        .ok_or(format!("the source_profile \"{next}\" has no credentials"))?,
                }
            }
            _ => {
                return Err(format!(
                    "the role of the profile \"{name}\" needs either a valid credential_source, or \
                     a source_profile that leads to credentials"
                ));
            }
        };
        Ok(Source::Role(name.to_owned(), source.into()))
    }

    /// A signer that loads its credentials from this source alone.
    pub(crate) fn signer(
        &self,
        settings: &Settings,
        context: Context,
        (service, region): (&str, &str),
    ) -> Result<Signer<Credential>, String> {
        let signer = RequestSigner::new(service, region);
        let sts_region = settings.region();
        let sts = || {
            let own = sts_region.as_ref().map_or("sts.amazonaws.com".into(), |it| host("sts", it));
            settings.endpoint("sts").map(|url| url.unwrap_or(format!("https://{own}")))
        };
        // A proxy would see the credentials, or answer with those of its own machine.
        let direct = || agent(settings, false).map(|it| context.clone().with_http_send(System(it)));
        Ok(match self {
            Source::Variables => Signer::new(context, EnvCredentialProvider::new(), signer),
            Source::WebIdentity(role, file, session) => {
                let role = role.clone().ok_or("web identity needs AWS_ROLE_ARN or role_arn")?;
                check_token_file("AWS_WEB_IDENTITY_TOKEN_FILE or web_identity_token_file", file)?;
                let provider =
                    AssumeRoleWithWebIdentityCredentialProvider::with_config(role, file.into())
                        .with_role_session_name(session.clone().unwrap_or("raftkv".into()))
                        .with_sts_endpoint(sts()?);
                Signer::new(context, provider, signer)
            }
            Source::Role(name, source) => {
                let mut profile = settings.profile(name).unwrap_or_default();
                let role = profile.remove("role_arn").ok_or_else(|| missing(name))?;
                let region = sts_region.as_deref().unwrap_or("us-east-1");
                let assumer = source.signer(settings, context.clone(), ("sts", region))?;
                let seconds = profile.get("duration_seconds").and_then(|it| it.parse().ok());
                let mut provider = AssumeRoleCredentialProvider::new(role, assumer)
                    .with_role_session_name(
                        profile.remove("role_session_name").unwrap_or("raftkv".into()),
                    )
                    .with_duration_seconds(seconds.unwrap_or(3600))
                    .with_region(region.to_owned())
                    .with_sts_endpoint(sts()?);
                if let Some(id) = profile.remove("external_id") {
                    provider = provider.with_external_id(id);
                }
                Signer::new(context, provider, signer)
            }
            Source::SingleSignOn(name) => {
                Signer::new(context, SSOCredentialProvider::new().with_profile(name), signer)
            }
            Source::Keys(name) => Signer::new(context, keys(settings, name)?, signer),
            Source::Process(words) => {
                let provider = ProcessCredentialProvider::new().with_command("credential_process");
                Signer::new(context.with_command_execute(Program(words.clone())), provider, signer)
            }
            Source::Container => Signer::new(direct()?, container()?, signer),
            Source::Instance => {
                let mode = settings.get("ec2_metadata_service_endpoint_mode");
                let is_ipv6 = mode.is_some_and(|it| it.eq_ignore_ascii_case("ipv6"));
                let usual =
                    if is_ipv6 { "http://[fd00:ec2::254]" } else { "http://169.254.169.254" };
                let url = settings.get("ec2_metadata_service_endpoint").unwrap_or(usual.into());
                let provider =
                    IMDSv2CredentialProvider::new().with_endpoint(url.trim_end_matches('/'));
                Signer::new(direct()?, Extended(provider), signer)
            }
        })
    }

    /// Whether a retry can help after this source has failed, and the message for the operator.
    pub(crate) fn explain(&self, error: &Error) -> (ErrorKind, String) {
        let (name, if_empty) = match self {
            Source::Variables => ("AWS_ACCESS_KEY_ID".into(), "AWS_SECRET_ACCESS_KEY is not set"),
            Source::WebIdentity(..) => ("web identity".into(), "it has none"),
            Source::SingleSignOn(name) => (format!("sign-on in the profile \"{name}\""), ADVICE),
            Source::Role(name, _) | Source::Keys(name) => {
                (format!("the profile \"{name}\""), "its source has none")
            }
            Source::Process(_) => ("the profile's credential_process".into(), "it has none"),
            Source::Container => ("the container's endpoint".into(), "it has none"),
            Source::Instance => ("the EC2 instance".into(), "AWS_EC2_METADATA_DISABLED is set"),
        };
        let is_empty = error.to_string() == "failed to load signing credential";
        let cause = if is_empty { if_empty.to_owned() } else { describe(error) };
        let problem = format!("cannot get credentials from {name}: {cause}");
        match self {
            // Most machines are no EC2 instances, so their users must not wait for retries.
            Source::Instance => (
                ErrorKind::Refused,
                format!(
                    "found no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, \
                     AWS_PROFILE, or AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN ({problem})"
                ),
            ),
            // That includes status 429, by which the endpoint limits its rate.
            Source::Container if error.kind() == reqsign_core::ErrorKind::Unexpected => {
                (ErrorKind::Unavailable, problem)
            }
            _ if error.is_retryable() => (ErrorKind::Unavailable, problem),
            _ => (ErrorKind::Refused, problem),
        }
    }
}

/// While AWS cannot renew an instance's credentials, it keeps the old ones valid after their date.
#[derive(Debug)]
struct Extended(IMDSv2CredentialProvider);

impl ProvideCredential for Extended {
    type Credential = Credential;

    async fn provide_credential(&self, context: &Context) -> Result<Option<Credential>, Error> {
        let least = Timestamp::now() + Duration::from_mins(10);
        let extend = |it: Credential| Credential {
            expires_in: it.expires_in.map(|end| end.max(least)),
            ..it
        };
        Ok(self.0.provide_credential(context).await?.map(extend))
    }
}

fn has_role(profile: &Section) -> bool {
    profile.contains_key("role_arn") && !profile.contains_key(TOKEN_FILE)
}

fn missing(profile: &str) -> String {
    format!("neither the config nor the credentials file has the profile \"{profile}\"")
}

fn unsupported(profile: &str, key: &str) -> String {
    format!("{key} in the profile \"{profile}\" is not supported; {ADVICE}")
}

/// The refusal of a file from which botocore would take the keys before it tries the machine's role.
fn old_file() -> Option<String> {
    let usual = || ["/etc/boto.cfg", "~/.boto"].map(String::from).to_vec();
    let files = variable("BOTO_CONFIG").map_or_else(usual, |named| vec![named]);
    let has_keys = |file: &String| {
        let text = raftkv_sys::text::read_to_string(&raftkv_sys::text::expand_home(file.as_ref()));
        text.is_ok_and(|it| it.lines().any(|line| line.trim().to_lowercase().starts_with(KEY_ID)))
    };
    let file = variable("AWS_CREDENTIAL_FILE").or_else(|| files.into_iter().find(has_keys))?;
    Some(format!("keys in {file} are not supported; move them to ~/.aws/credentials"))
}

/// All keys come from the same file.
fn keys(settings: &Settings, name: &str) -> Result<StaticCredentialProvider, String> {
    let own = settings.credentials(name).filter(|it| it.contains_key(KEY_ID)).cloned();
    let section = own.or_else(|| settings.profile(name)).unwrap_or_default();
    let keys = section.get(KEY_ID).zip(section.get(SECRET_KEY));
    let (id, secret) =
        keys.ok_or(format!("the keys of the profile \"{name}\" are incomplete or cannot be read"))?;
    let provider = StaticCredentialProvider::new(id, secret);
    Ok(match section.get("aws_security_token").or(section.get("aws_session_token")) {
        Some(token) => provider.with_session_token(token),
        None => provider,
    })
}

fn container() -> Result<ECSCredentialProvider, String> {
    let relative = variable(RELATIVE_URI).map(|path| format!("http://{}{path}", AGENT_HOSTS[1]));
    let url = relative.or_else(|| variable(FULL_URI)).unwrap_or_default();
    let is_local = |host: &str| {
        let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
        AGENT_HOSTS.contains(&host) || address.is_ok_and(|it| it.is_loopback())
    };
    let is_safe = |url: Uri| url.scheme_str() == Some("https") || url.host().is_some_and(is_local);
    if !url.parse().is_ok_and(is_safe) {
        return Err(format!("{FULL_URI} must be an https:// URL, or name loopback or AWS's agent"));
    }
    let provider = ECSCredentialProvider::new().with_endpoint(url);
    const FILE: &str = "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE";
    let Some(file) = variable(FILE) else { return Ok(provider) };
    check_token_file(FILE, &file).map(|()| provider.with_auth_token_file(file))
}

/// The library's error would quote a token that stands in the place of its file's name.
fn check_token_file(setting: &str, file: &str) -> Result<(), String> {
    let path = std::path::Path::new(file);
    let problem = raftkv_sys::tls::missing_secret(path).filter(|_| !path.exists());
    problem.map_or(Ok(()), |problem| Err(format!("{setting}: {problem}")))
}
