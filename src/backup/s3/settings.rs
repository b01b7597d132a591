//! The `AWS_*` variables and the two shared files, read as botocore and the AWS CLI read them.
//!
//! A setting that is overlooked would send a backup to another host, or sign it with the machine's
//! role. The INI libraries differ from Python's in indentation, case and comments, so the files are
//! split into settings here.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use raftkv_sys::text;
use raftkv_sys::tls::missing_secret;

use super::system::variable;

/// A nested setting has a name such as `s3.addressing_style`.
pub(crate) type Section = BTreeMap<String, String>;
/// By the words of each header.
type File = BTreeMap<Vec<String>, Section>;

/// The key under which a section has its first mistake. That matters only if the section is used.
const PROBLEM: &str = "=";

/// Precedes the key of a setting in [`IDENTITY`] that has no value.
pub(crate) const EMPTY: &str = "empty=";

/// The settings that choose a source of credentials. An empty one usually comes from a template whose
/// variable was not set.
const IDENTITY: [&str; 7] = [
    "aws_access_key_id",
    "aws_secret_access_key",
    "credential_process",
    "role_arn",
    "web_identity_token_file",
    "sso_account_id",
    "sso_role_name",
];

/// The regions outside `amazonaws.com`, by their prefixes.
const DOMAINS: [(&str, &str); 6] = [
    ("cn-", "amazonaws.com.cn"),
    ("eusc-", "amazonaws.eu"),
    ("us-iso-", "c2s.ic.gov"),
    ("us-isob-", "sc2s.sgov.gov"),
    ("eu-isoe-", "cloud.adc-e.uk"),
    ("us-isof-", "csp.hci.ic.gov"),
];

/// The settings that select another of AWS's hosts, with the value that does so and the services.
const OTHER_HOSTS: [(&str, &str, &[&str]); 5] = [
    ("use_fips_endpoint", "true", &["s3", "sts"]),
    ("use_dualstack_endpoint", "true", &["s3", "sts"]),
    ("s3.use_dualstack_endpoint", "true", &["s3"]),
    ("s3.use_accelerate_endpoint", "true", &["s3"]),
    ("sts_regional_endpoints", "legacy", &["sts"]),
];

pub(crate) struct Settings {
    /// The name of the selected profile.
    pub(crate) name: String,
    config: File,
    credentials: File,
    /// Why a file that a variable names cannot be read.
    pub(crate) unreadable: Option<String>,
}

impl Settings {
    pub(crate) fn load() -> Result<Settings, String> {
        let mut unreadable = None;
        let mut read = |name, default: &str| {
            let named = variable(name);
            let path = text::expand_home(named.as_deref().unwrap_or(default).as_ref());
            let problem = |cause| format!("{}: {cause}", path.display());
            match text::read_to_string(&path) {
                Ok(text) => parse(&text).map_err(problem),
                Err(error) if error.kind() == ErrorKind::InvalidData => {
                    Err(problem(error.to_string()))
                }
                Err(error) => {
                    let hidden = missing_secret(&path).filter(|_| !path.exists());
                    let cause = hidden.map_or_else(|| problem(error.to_string()), str::to_owned);
                    let cause = named.map(|_| format!("{name}: {cause}"));
                    unreadable = unreadable.take().or(cause);
                    Ok(File::new())
                }
            }
        };
        let config = read("AWS_CONFIG_FILE", "~/.aws/config")?;
        let credentials = read("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")?;
        let name = variable("AWS_PROFILE").or_else(|| variable("AWS_DEFAULT_PROFILE"));
        let settings =
            Settings { name: name.unwrap_or("default".into()), config, credentials, unreadable };
        settings.check(&settings.name).map(|()| settings)
    }

    /// Fails if a profile has a mistake that would hide one of its settings.
    pub(crate) fn check(&self, name: &str) -> Result<(), String> {
        let problem = self.profile(name).and_then(|mut it| it.remove(PROBLEM));
        problem.map_or(Ok(()), |problem| Err(format!("the profile \"{name}\": {problem}")))
    }

    /// A profile's section in the credentials file.
    pub(crate) fn credentials(&self, name: &str) -> Option<&Section> {
        self.credentials.get(&words(name))
    }

    /// A profile's settings from both files.
    pub(crate) fn profile(&self, name: &str) -> Option<Section> {
        let bare = self.config.get(&["default".to_owned()][..]).filter(|_| name == "default");
        let config = self.config.get(&["profile", name].map(String::from)[..]).or(bare);
        let sections = [config, self.credentials(name)];
        sections
            .iter()
            .any(Option::is_some)
            .then(|| sections.into_iter().flatten().flat_map(Section::clone).collect())
    }

    /// A setting from the variable of its name, or else from the selected profile.
    pub(crate) fn get(&self, key: &str) -> Option<String> {
        variable(&format!("AWS_{}", key.to_uppercase()))
            .or_else(|| self.profile(&self.name)?.remove(key))
    }

    fn is(&self, key: &str, value: &str) -> bool {
        self.get(key).is_some_and(|found| found.eq_ignore_ascii_case(value))
    }

    pub(crate) fn region(&self) -> Option<String> {
        variable("AWS_REGION")
            .or_else(|| variable("AWS_DEFAULT_REGION"))
            .or_else(|| self.get("region"))
    }

    /// The URL that replaces AWS's own for `s3` or `sts`.
    pub(crate) fn endpoint(&self, service: &str) -> Result<Option<String>, String> {
        let own_variable = format!("AWS_ENDPOINT_URL_{}", service.to_uppercase());
        let in_services = || {
            let header = ["services".to_owned(), self.profile(&self.name)?.remove("services")?];
            let section = self
                .config
                .get(&header[..])
                .ok_or_else(|| format!("the config file has no section [{}]", header.join(" ")));
            section.map(|it| it.get(&format!("{service}.endpoint_url")).cloned()).transpose()
        };
        let url = variable(&own_variable).or_else(|| variable("AWS_ENDPOINT_URL")).map(Ok);
        let url = url.or_else(in_services).transpose()?.or_else(|| self.get("endpoint_url"));
        let url = url.filter(|_| !self.is("ignore_configured_endpoint_urls", "true"));
        let mut others = OTHER_HOSTS.iter().filter(|(.., services)| services.contains(&service));
        match (&url, others.find(|(key, value, _)| self.is(key, value))) {
            (Some(url), _) if !url.starts_with("https://") && !url.starts_with("http://") => {
                Err(format!("the endpoint \"{url}\" must be an https:// or http:// URL"))
            }
            (None, Some((key, value, _))) => Err(format!(
                "{key} = {value} is not supported; set {own_variable} to the URL that it stands for"
            )),
            _ => Ok(url),
        }
    }
}

/// AWS's own host for a service.
pub(crate) fn host(service: &str, region: &str) -> String {
    let domain = DOMAINS.iter().find(|(prefix, _)| region.starts_with(prefix));
    format!("{service}.{region}.{}", domain.map_or("amazonaws.com", |(_, domain)| domain))
}

/// The words of a header. One with an open quote is a single word.
fn words(header: &str) -> Vec<String> {
    shlex::split(header).unwrap_or_else(|| vec![header.to_owned()])
}

/// An error does not repeat its line, which may hold a secret.
fn parse(text: &str) -> Result<File, String> {
    let (mut file, mut header) = (File::new(), None);
    // The last setting that is not nested, and its indentation.
    let mut parent: Option<(String, usize)> = None;
    for (number, line) in (1..).zip(text.lines()) {
        let (content, indentation) = (line.trim(), line.len() - line.trim_start().len());
        let invalid =
            || format!("line {number}: expected [profile NAME], or NAME = VALUE after it");
        if content.is_empty() || content.starts_with(['#', ';']) {
            continue;
        }
        if let Some((name, _)) = content.strip_prefix('[').and_then(|it| it.split_once(']')) {
            if name == "DEFAULT" {
                return Err(format!("line {number}: [DEFAULT] is not supported; write [default]"));
            }
            (header, parent) = (Some(words(name)), None);
            file.entry(words(name)).or_default();
            continue;
        }
        parent.take_if(|(_, above)| indentation <= *above);
        let section = header.as_ref().and_then(|it| file.get_mut(it)).ok_or_else(invalid)?;
        let setting = content.split_once(['=', ':']);
        if parent.as_ref().is_some_and(|(name, _)| setting.is_none() || section.contains_key(name))
        {
            let problem = format!("line {number} is indented further than the setting above it");
            section.entry(PROBLEM.to_owned()).or_insert(problem);
            continue;
        }
        let (key, value) = setting.ok_or_else(invalid)?;
        let (key, value) = (key.trim().to_lowercase(), value.trim());
        let key = match &parent {
            Some((name, _)) => format!("{name}.{key}"),
            None => parent.insert((key, indentation)).0.clone(),
        };
        if !value.is_empty() {
            section.insert(key, value.to_owned());
        } else if IDENTITY.contains(&&*key) {
            section.insert(format!("{EMPTY}{key}"), key);
        }
    }
    Ok(file)
}
