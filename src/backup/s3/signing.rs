//! The endpoint, region and credentials from the standard `AWS_*` variables and files.
//!
//! `reqsign` loads and refreshes the credentials, and signs. Its functions are `async`, but they
//! wait only for the file reads and HTTP requests that this file supplies. Those block, so every
//! future is ready when it is first polled and no runtime is needed.

use std::error::Error as _;
use std::net::Ipv4Addr;
use std::task::{Poll, Waker};

use bytes::Bytes;
use reqsign_aws_v4::{AssumeRoleWithWebIdentityCredentialProvider as WebIdentity, Credential};
use reqsign_aws_v4::{DefaultCredentialProvider, RequestSigner, SharedConfig};
use reqsign_core::crypto::CryptoProvider;
use reqsign_core::{CommandExecute, CommandOutput, Context, Error, FileRead, HttpSend, OsEnv};
use reqsign_core::{Result, Signer};
use ring::{digest, hmac};
use ureq::http;

use crate::backup::ErrorKind;

/// An environment variable. An empty one counts as unset.
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

#[derive(Debug)]
pub struct Access {
    context: Context,
    /// The URL of a store other than AWS's.
    endpoint: Option<String>,
    /// Whether that store takes the bucket's name in the host name, and not in the path.
    pub uses_virtual_host: bool,
    region: String,
    /// Holds the credentials once they are loaded.
    signer: Option<Signer<Credential>>,
}

impl Access {
    pub fn from_environment(agent: ureq::Agent) -> std::result::Result<Access, String> {
        let system = System(agent);
        let context = Context::new()
            .with_env(OsEnv)
            .with_crypto(system.clone())
            .with_file_read(system.clone())
            .with_command_execute(system.clone())
            .with_http_send(system);
        let profile = finish(SharedConfig::new().load(&context)).map_err(|it| describe(&it))?;
        let setting = |variables: [&str; 2], key| {
            let in_profile = profile.get(key).filter(|value| !value.is_empty()).map(str::to_owned);
            variables.into_iter().find_map(variable).or(in_profile)
        };
        let region = setting(["AWS_REGION", "AWS_DEFAULT_REGION"], "region");
        let endpoint = setting(["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"], "endpoint_url");
        if let Some(url) = &endpoint
            && !url
                .parse()
                .is_ok_and(|url: http::Uri| matches!(url.scheme_str(), Some("http" | "https")))
        {
            return Err(format!("the endpoint \"{url}\" must be an https:// or http:// URL"));
        }
        let is_virtual = |line: &str| line.replace([' ', '\t'], "") == "addressing_style=virtual";
        let uses_virtual_host = profile.get("s3").is_some_and(|it| it.lines().any(is_virtual));
        let region = region.unwrap_or("us-east-1".into());
        Ok(Access { context, endpoint, uses_virtual_host, region, signer: None })
    }

    /// The URL that the bucket's keys are appended to.
    pub fn base_url(&self, bucket: &str) -> String {
        let region = &self.region;
        let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
        match &self.endpoint {
            Some(endpoint) if self.uses_virtual_host && !has_ip_address(endpoint) => {
                endpoint.trim_end_matches('/').replacen("://", &format!("://{bucket}."), 1)
            }
            Some(endpoint) => format!("{}/{bucket}", endpoint.trim_end_matches('/')),
            // AWS's wildcard certificate does not cover a name with dots.
            None if bucket.contains(['.', '_']) => format!("https://s3.{region}.{domain}/{bucket}"),
            None => format!("https://{bucket}.s3.{region}.{domain}"),
        }
    }

    /// Makes the next request load the credentials again, and use the region that the server named.
    pub fn renew(&mut self, region: Option<&str>) {
        let is_name = |it: &&str| it.chars().all(|it| it.is_ascii_alphanumeric() || it == '-');
        if let Some(region) = region.filter(|region| !region.is_empty()).filter(is_name) {
            self.region = region.to_owned();
        }
        self.signer = None;
    }

    pub fn sign(
        &mut self,
        request: &mut http::request::Parts,
    ) -> std::result::Result<(), (ErrorKind, String)> {
        // The default chain would hide a failure of web identity, and fall back on the node's role.
        let uses_web_identity = variable("AWS_WEB_IDENTITY_TOKEN_FILE").is_some()
            && variable("AWS_ACCESS_KEY_ID").is_none();
        let signer = self.signer.get_or_insert_with(|| {
            let (context, signer) = (self.context.clone(), RequestSigner::new("s3", &self.region));
            match uses_web_identity {
                true => Signer::new(context, WebIdentity::new(), signer),
                false => Signer::new(context, DefaultCredentialProvider::new(), signer),
            }
        });
        finish(signer.sign(request, None)).map_err(|error| {
            let kind =
                if error.is_retryable() { ErrorKind::Unavailable } else { ErrorKind::Refused };
            let problem = match error.to_string() == "failed to load signing credential" {
                true => "found no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, \
                         AWS_PROFILE, or AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN"
                    .to_owned(),
                false => format!("cannot get credentials: {}", describe(&error)),
            };
            (kind, problem)
        })
    }
}

fn has_ip_address(url: &str) -> bool {
    let is_address = |host: &str| host.starts_with('[') || host.parse::<Ipv4Addr>().is_ok();
    url.parse().is_ok_and(|url: http::Uri| url.host().is_some_and(is_address))
}

fn describe(error: &Error) -> String {
    let details =
        error.source().map(ToString::to_string).into_iter().chain(error.context().to_vec());
    details.fold(error.to_string(), |text, detail| format!("{text}; {detail}"))
}

fn finish<T>(future: impl Future<Output = T>) -> T {
    match std::pin::pin!(future).poll(&mut std::task::Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => unreachable!("all I/O blocks, and one thread at a time uses the signer"),
    }
}

/// What `reqsign` needs from the system.
#[derive(Clone, Debug)]
struct System(ureq::Agent);

impl FileRead for System {
    async fn file_read(&self, path: &str) -> Result<Vec<u8>> {
        Ok(std::fs::read(path)?)
    }
}

impl HttpSend for System {
    async fn http_send(&self, request: http::Request<Bytes>) -> Result<http::Response<Bytes>> {
        let (parts, body) = request.into_parts();
        let reply = super::request::exchange(&self.0, parts, &body);
        let reply = reply.map_err(|it| Error::unexpected(it.to_string()).set_retryable(true))?;
        Ok(reply.map(Bytes::from))
    }
}

/// Runs a profile's `credential_process`.
impl CommandExecute for System {
    async fn command_execute(&self, program: &str, args: &[&str]) -> Result<CommandOutput> {
        let output = std::process::Command::new(program).args(args).output()?;
        let status = output.status.code().unwrap_or(-1);
        Ok(CommandOutput { status, stdout: output.stdout, stderr: output.stderr })
    }
}

fn array<const N: usize>(digest: impl AsRef<[u8]>) -> Result<[u8; N]> {
    Ok(digest.as_ref().try_into().expect("the algorithm has this size"))
}

impl CryptoProvider for System {
    fn sha1(&self, input: &[u8]) -> Result<[u8; 20]> {
        array(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, input))
    }

    fn sha256(&self, input: &[u8]) -> Result<[u8; 32]> {
        array(digest::digest(&digest::SHA256, input))
    }

    fn hmac_sha1(&self, key: &[u8], input: &[u8]) -> Result<[u8; 20]> {
        array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key), input))
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> Result<[u8; 32]> {
        array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), input))
    }
}
