//! Opening a connection: TLS, the login and the database.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use super::secret::Secret;
use super::{Client, Connection, LinkError, Options, Wire, encode_command};
use crate::config::text;
use crate::proto::reply_decoder::Value;
use crate::tls::Transport;

/// Opens connections with a [`Builder`](super::Builder)'s TLS settings, credentials and database.
#[derive(Clone, Default)]
pub struct Connector {
    pub(super) tls: Option<Secret<Arc<rustls::ClientConfig>>>,
    pub(super) login: Option<Login>,
    pub(super) database: u8,
}

/// The arguments of `AUTH`.
#[derive(Clone)]
pub(super) struct Login {
    pub user: Option<Vec<u8>>,
    pub password: Secret<Vec<u8>>,
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").field("database", &self.database).finish_non_exhaustive()
    }
}

impl Connector {
    /// The database that its connections select.
    pub fn database(&self) -> u8 {
        self.database
    }

    /// A client that connects through this connector.
    pub fn client(&self, options: Options) -> Client {
        let mut client = Client::new(options);
        client.setup.connector = self.clone();
        client
    }

    /// Like [`Connection::open`], and logs in.
    pub fn open(
        &self,
        endpoint: &str,
        wire: Wire,
        timeout: Duration,
    ) -> Result<Connection, LinkError> {
        let mut connection = Connection::open_with(endpoint, wire, timeout, self.tls().as_ref())?;
        for command in self.preamble() {
            if let Value::Error(text) = connection.call(&command, timeout)? {
                let text = match self.file_problem() {
                    Some(problem) => format!("{text} (kept the old credentials: {problem})"),
                    None => text,
                };
                let error = io::Error::new(io::ErrorKind::PermissionDenied, text);
                return Err(LinkError::Connect(error));
            }
        }
        Ok(connection)
    }

    /// For event loops: wraps a socket, appends the first commands to `output` and counts them.
    #[doc(hidden)]
    pub fn wrap(
        &self,
        socket: mio::net::TcpStream,
        endpoint: &str,
        output: &mut Vec<u8>,
    ) -> io::Result<(Transport, usize)> {
        let count = self.preamble().inspect(|command| encode_command(command, output)).count();
        Ok((Transport::dialled(socket, self.tls().as_ref(), endpoint)?, count))
    }

    /// Why the password file or a certificate cannot be read again, if that is so.
    #[doc(hidden)]
    pub fn file_problem(&self) -> Option<String> {
        let of_password = self.login.as_ref().and_then(|login| login.password.read().1);
        of_password.or_else(|| self.tls.as_ref()?.read().1)
    }

    /// What is unusual about the password, such as a final space.
    #[doc(hidden)]
    pub fn password_doubt(&self) -> Option<String> {
        text::password_doubt(&self.login.as_ref()?.password.read().0)
    }

    fn tls(&self) -> Option<Arc<rustls::ClientConfig>> {
        self.tls.as_ref().map(|tls| tls.read().0)
    }

    pub(super) fn preamble(&self) -> impl Iterator<Item = Vec<Vec<u8>>> {
        let login = self.login.as_ref().map(|Login { user, password }| {
            ["AUTH".into()].into_iter().chain(user.clone()).chain([password.read().0]).collect()
        });
        let select =
            (self.database > 0).then(|| vec!["SELECT".into(), self.database.to_string().into()]);
        login.into_iter().chain(select)
    }
}
