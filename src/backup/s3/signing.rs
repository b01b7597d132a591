//! The endpoint, region and credentials from the standard `AWS_*` variables and files. `reqsign`
//! loads and refreshes the credentials, and signs.

use std::net::Ipv4Addr;

use reqsign_aws_v4::{Credential, SharedConfig};
use reqsign_core::{Context, Signer};
use ureq::http;

use super::credentials::Source;
use super::system::{context, describe, finish, variable};
use crate::backup::ErrorKind;

#[derive(Debug)]
pub struct Access {
    context: Context,
    /// The URL of a store other than AWS's.
    endpoint: Option<String>,
    /// Whether that store takes the bucket's name in the host name, and not in the path.
    pub uses_virtual_host: bool,
    region: String,
    /// Where the credentials come from, or why the settings name no valid source.
    source: Result<Source, String>,
    /// Holds the credentials once they are loaded.
    signer: Option<Signer<Credential>>,
}

impl Access {
    pub fn from_environment(agent: ureq::Agent) -> Result<Access, String> {
        let context = context(agent);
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
        let source = Source::choose(&context, &profile);
        Ok(Access { context, endpoint, uses_virtual_host, region, source, signer: None })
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

    pub fn sign(&mut self, request: &mut http::request::Parts) -> Result<(), (ErrorKind, String)> {
        let source = self.source.as_ref().map_err(|it| (ErrorKind::Refused, it.clone()))?;
        let signer =
            self.signer.get_or_insert_with(|| source.signer(self.context.clone(), &self.region));
        finish(signer.sign(request, None)).map_err(|error| source.explain(&error))
    }
}

fn has_ip_address(url: &str) -> bool {
    let is_address = |host: &str| host.starts_with('[') || host.parse::<Ipv4Addr>().is_ok();
    url.parse().is_ok_and(|url: http::Uri| url.host().is_some_and(is_address))
}
