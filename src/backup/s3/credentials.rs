//! Chooses where the credentials come from.
//!
//! The first source that is configured is the only one, for as long as the process runs. If it
//! fails, the request fails. Trying the next source would sign as another identity, usually the
//! machine's role, which may have other permissions and keys.

use reqsign_aws_v4::{
    AssumeRoleWithWebIdentityCredentialProvider, Credential, DefaultCredentialProvider,
    ECSCredentialProvider, EnvCredentialProvider, IMDSv2CredentialProvider,
    ProcessCredentialProvider, Profile, RequestSigner,
};
use reqsign_core::{Context, Error, Signer};

use super::system::{describe, variable};
use crate::backup::ErrorKind;

/// The variable that names each shared file, and its default path.
const FILES: [(&str, &str); 2] =
    [("AWS_CONFIG_FILE", "~/.aws/config"), ("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")];

/// The settings by which a profile has keys, assumes a role or uses single sign-on.
const PROFILE_KEYS: [&str; 4] = ["aws_access_key_id", "role_arn", "sso_session", "sso_start_url"];

#[derive(Clone, Debug)]
pub enum Source {
    Variables,
    WebIdentity,
    /// The profile with this name.
    Profile(String),
    /// This `credential_process` of the profile.
    Process(String),
    Container,
    Instance,
}

impl Source {
    pub fn choose(context: &Context, profile: &Profile) -> Result<Source, String> {
        let is_set = |name| variable(name).is_some();
        let setting = |key| profile.get(key).filter(|value| !value.is_empty());
        if is_set("AWS_ACCESS_KEY_ID") {
            Ok(Source::Variables)
        } else if is_set("AWS_WEB_IDENTITY_TOKEN_FILE") {
            Ok(Source::WebIdentity)
        } else if PROFILE_KEYS.into_iter().any(|key| setting(key).is_some()) {
            Ok(Source::Profile(profile.name().to_owned()))
        } else if let Some(command) = setting("credential_process") {
            Ok(Source::Process(command.to_owned()))
        } else {
            check_files(context, profile.name())?;
            let is_container = is_set("AWS_CONTAINER_CREDENTIALS_FULL_URI")
                || is_set("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");
            Ok(if is_container { Source::Container } else { Source::Instance })
        }
    }

    /// A signer that loads its credentials from this source alone.
    pub fn signer(&self, context: Context, region: &str) -> Signer<Credential> {
        let signer = RequestSigner::new("s3", region);
        match self {
            Source::Variables => Signer::new(context, EnvCredentialProvider::new(), signer),
            Source::WebIdentity => {
                Signer::new(context, AssumeRoleWithWebIdentityCredentialProvider::new(), signer)
            }
            Source::Profile(_) => {
                let chain = DefaultCredentialProvider::builder().no_env().no_web_identity();
                Signer::new(context, chain.no_process().no_ecs().no_imds().build(), signer)
            }
            Source::Process(command) => {
                Signer::new(context, ProcessCredentialProvider::new().with_command(command), signer)
            }
            Source::Container => Signer::new(context, ECSCredentialProvider::new(), signer),
            Source::Instance => Signer::new(context, IMDSv2CredentialProvider::new(), signer),
        }
    }

    /// Whether a retry can help after this source has failed, and the message for the operator.
    pub fn explain(&self, error: &Error) -> (ErrorKind, String) {
        let (name, if_empty) = match self {
            Source::Variables => ("AWS_ACCESS_KEY_ID".into(), "AWS_SECRET_ACCESS_KEY is not set"),
            Source::WebIdentity => ("web identity".into(), "AWS_ROLE_ARN is not set"),
            Source::Profile(name) => {
                (format!("the profile \"{name}\""), "its keys are incomplete or cannot be read")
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

/// Fails if a variable names a file that cannot be read, or a profile that does not exist. `reqsign`
/// takes both for an empty profile.
fn check_files(context: &Context, profile: &str) -> Result<(), String> {
    let mut exists = profile == "default";
    for ((name, default), prefix) in FILES.into_iter().zip(["[profile ", "["]) {
        let named = variable(name);
        let path = context.expand_home_dir(named.as_deref().unwrap_or(default)).unwrap_or_default();
        match crate::sys::text::read_to_string(path.as_ref()) {
            Ok(text) => {
                let header = format!("{prefix}{profile}]");
                exists |= text.lines().any(|line| line.trim().starts_with(&header));
            }
            Err(error) if named.is_some() => return Err(format!("{name}: {path}: {error}")),
            Err(_) => {}
        }
    }
    exists.then_some(()).ok_or_else(|| {
        format!("AWS_PROFILE: neither the config nor the credentials file has \"{profile}\"")
    })
}
