//! The connection flags that `rkv-cli` and `rkv-bench` share.

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::Result;
use clap::error::ErrorKind;
use clap::{ArgAction, Args, Command};
use raftkv::client::{Client, Connector, LinkError, Url, Wire};
use raftkv_sys::text::unless_empty;

const DEFAULT_NODE: &str = "127.0.0.1:7101";

static CONNECTOR: OnceLock<Connector> = OnceLock::new();

/// What is unusual about the password file.
static PASSWORD_DOUBT: OnceLock<String> = OnceLock::new();

/// How long [`explain_refused_password`] waits for each node.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(1);

/// If the password file is unusual, tries to log in, and prints the likely cause of a refusal. A
/// password that really ends in a space is accepted, and so gets no message.
pub fn explain_refused_password(endpoints: &[String]) {
    let Some(doubt) = PASSWORD_DOUBT.get() else { return };
    for endpoint in endpoints {
        match connector().open(endpoint, Wire::Text, LOGIN_TIMEOUT) {
            Ok(_) => return,
            Err(LinkError::Connect(error)) if error.to_string().starts_with("WRONGPASS") => {
                return eprintln!("{}: the password was refused; {doubt}", env!("CARGO_BIN_NAME"));
            }
            Err(_) => {}
        }
    }
}

fn ask_password() -> String {
    let (terminal, mut line) = (console::Term::stderr(), String::new());
    if terminal.is_term() && std::io::stdin().is_terminal() {
        eprint!("Password: ");
        return terminal.read_secure_line().unwrap_or_default();
    }
    // Without a password, the login fails with the node's error.
    let _ = std::io::stdin().read_line(&mut line);
    line.trim_end_matches(['\r', '\n']).to_owned()
}

/// How this process connects to nodes.
pub fn connector() -> &'static Connector {
    CONNECTOR.get_or_init(Connector::default)
}

#[derive(Args)]
#[command(next_help_heading = "Connection", disable_help_flag = true)]
pub struct ConnectArguments {
    /// The nodes, as hosts, host:port pairs or URLs
    #[arg(short, long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    #[arg(default_value = DEFAULT_NODE, env = unless_empty("RAFTKV_ENDPOINTS"), hide_env_values = true)]
    connect: Vec<String>,

    /// One node's host; without a value, print a summary of this help
    #[arg(short, long)]
    host: Option<Option<String>>,

    /// One node's port
    #[arg(short, long)]
    port: Option<u16>,

    /// One node as redis://user:password@host:port/db, or rediss:// for TLS
    #[arg(short, long, conflicts_with_all = ["host", "port"])]
    url: Option<String>,

    /// One node's Unix socket
    #[arg(long, value_name = "PATH", conflicts_with_all = ["host", "port", "url"])]
    socket: Option<String>,

    /// The user name
    #[arg(long, env = unless_empty("RAFTKV_USER"))]
    user: Option<String>,

    /// The password; other users of this machine can see flags [env: RAFTKV_PASSWORD]
    #[arg(short = 'a', long, alias = "pass", allow_hyphen_values = true)]
    password: Option<String>,

    /// Read the password from the terminal, or from the first line of stdin
    #[arg(long, conflicts_with = "password")]
    askpass: bool,

    /// A file with the password
    #[arg(long, value_name = "FILE", env = unless_empty("RAFTKV_PASSWORD_FILE"))]
    password_file: Option<PathBuf>,

    /// The database number
    #[arg(long, value_name = "NUMBER")]
    pub db: Option<u8>,

    /// Use TLS, with the system's CAs unless --cacert is given
    #[arg(long)]
    tls: bool,

    /// Use TLS with these CAs
    #[arg(long, value_name = "FILE", env = unless_empty("RAFTKV_CACERT"))]
    cacert: Option<PathBuf>,

    /// Use TLS with this client certificate
    #[arg(long, value_name = "FILE", requires = "key", env = unless_empty("RAFTKV_CERT"))]
    cert: Option<PathBuf>,

    /// The client certificate's private key
    #[arg(long, value_name = "FILE", requires = "cert", env = unless_empty("RAFTKV_KEY"))]
    key: Option<PathBuf>,

    /// Print help
    #[arg(long, action = ArgAction::Help, global = true, help_heading = None)]
    help: Option<bool>,
}

impl ConnectArguments {
    /// Sets up [`connector`] and returns the endpoints. Exits on a bare `-h` or a usage error.
    pub fn install(&self, mut command: Command) -> Vec<String> {
        if self.host == Some(None) {
            std::process::exit(command.print_help().is_err().into());
        }
        let (connector, endpoints) = self
            .resolve()
            .unwrap_or_else(|problem| command.error(ErrorKind::ValueValidation, problem).exit());
        if let Some((file, doubt)) = self.password_file().zip(connector.password_doubt()) {
            PASSWORD_DOUBT.get_or_init(|| format!("{}: {doubt}", file.display()));
        }
        CONNECTOR.get_or_init(|| connector);
        endpoints
    }

    /// The password file, unless another flag takes precedence.
    pub fn password_file(&self) -> Option<&PathBuf> {
        self.password_file.as_ref().filter(|_| self.password.is_none() && !self.askpass)
    }

    /// Whether only the default address is in use.
    #[allow(dead_code, reason = "only rkv-cli uses it")]
    pub fn names_no_node(&self) -> bool {
        let others = (&self.host, self.port, &self.url, &self.socket);
        self.connect == [DEFAULT_NODE] && matches!(others, (None, None, None, None))
    }

    /// The flags with which another command logs in like this one, given an address. A password that
    /// is not in a file is left to `--askpass`.
    #[allow(dead_code, reason = "only rkv-cli uses it")]
    pub fn flags(&self) -> Vec<String> {
        let urls = || self.url.iter().chain(&self.connect).filter_map(|it| it.parse::<Url>().ok());
        let of_url = urls().find_map(|url| String::from_utf8(url.user?).ok());
        let user = self.user.clone().or(of_url).filter(|user| !user.is_empty());
        let password_file = self.password_file();
        let is_piped = password_file.is_some_and(|file| !file.is_file());
        let files = [
            ("--password-file", password_file.filter(|_| !is_piped)),
            ("--cacert", self.cacert.as_ref()),
            ("--cert", self.cert.as_ref()),
            ("--key", self.key.as_ref()),
        ];
        let files = files.map(|(flag, file)| (flag, file.map(|it| it.display().to_string())));
        let valued = [("--user", user)].into_iter().chain(files);
        let valued = valued.filter_map(|(flag, value)| Some([flag.to_owned(), value?]));
        let uses_tls = self.tls || urls().any(|url| url.has_tls);
        let is_typed = self.password.is_some()
            || urls().any(|url| url.password.is_some()) && password_file.is_none();
        let switches = [("--tls", uses_tls), ("--askpass", is_typed || is_piped || self.askpass)];
        let switches = switches.into_iter().filter(|(_, is_on)| *is_on);
        valued.flatten().chain(switches.map(|(flag, _)| flag.to_owned())).collect()
    }

    pub fn resolve(&self) -> Result<(Connector, Vec<String>)> {
        let port = self.port.unwrap_or(7101);
        let socket = self.socket.as_ref().map(|path| format!("unix://{path}"));
        let endpoints =
            match (socket.as_ref().or(self.url.as_ref()), self.host.clone().flatten(), self.port) {
                (Some(url), ..) => vec![url.clone()],
                (_, Some(host), _) if host.parse::<std::net::Ipv6Addr>().is_ok() => {
                    vec![format!("[{host}]:{port}")]
                }
                (_, Some(host), None) => vec![host],
                (_, host, Some(_)) => {
                    vec![format!("{}:{port}", host.as_deref().unwrap_or("127.0.0.1"))]
                }
                (None, None, None) => {
                    // Each part is parsed by itself, and an error would show a part of the password.
                    let is_rest = |it: &String| it.contains('@') && !it.contains("://");
                    if self.connect.iter().skip(1).any(is_rest) {
                        anyhow::bail!(
                            "--connect: write a comma in a password as %2C, or use --url"
                        );
                    }
                    self.connect.clone()
                }
            };
        let mut builder = endpoints
            .into_iter()
            .fold(Client::builder(), |builder, endpoint| builder.endpoint(endpoint));
        if let Some(user) = &self.user {
            builder = builder.user(user.as_str());
        }
        if let Some(password) = &self.password {
            builder = builder.password(password.as_str());
        } else if self.askpass {
            builder = builder.password(ask_password());
        } else if let Some(file) = &self.password_file {
            builder = builder.password_file(file);
        } else if let Some(password) =
            std::env::var_os("RAFTKV_PASSWORD").filter(|password| !password.is_empty())
        {
            builder = builder.password(password.into_encoded_bytes());
        }
        if let Some(database) = self.db {
            builder = builder.database(database);
        }
        if self.tls {
            builder = builder.tls();
        }
        if let Some(file) = &self.cacert {
            builder = builder.ca_file(file);
        }
        if let (Some(cert), Some(key)) = (&self.cert, &self.key) {
            builder = builder.client_certificate(cert, key);
        }
        let (connector, options) = builder.into_parts()?;
        Ok((connector, options.endpoints))
    }
}
