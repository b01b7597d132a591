//! The address of a node or a Redis server, with the settings that a URL adds to it.

use std::str::FromStr;

use percent_encoding::percent_decode_str;

use super::connection::socket_path;
use super::{BuildError, is_endpoint};

/// `[redis[s]://][[user:]password@]host[:port][/database]`, or `unix://PATH[?db=database]`.
#[derive(Default)]
pub struct Url {
    /// Whether its scheme asks for TLS.
    pub has_tls: bool,
    /// The user, if it names one.
    pub user: Option<Vec<u8>>,
    /// The password, if it has one.
    pub password: Option<Vec<u8>>,
    /// The database, if it names one.
    pub database: Option<u8>,
    address: String,
    lacks_port: bool,
}

impl Url {
    /// `host:port` or `unix://PATH`.
    pub fn endpoint(&self, default_port: u16) -> String {
        match self.lacks_port {
            true => format!("{}:{default_port}", self.address),
            false => self.address.clone(),
        }
    }

    /// The path is taken literally. `?db=N` is as in redis-py.
    fn of_socket(text: &str) -> Option<Url> {
        let (socket, database) = match text.split_once('?') {
            Some((socket, query)) => (socket, Some(query.strip_prefix("db=")?.parse().ok()?)),
            None => (text, None),
        };
        socket_path(socket).map(|_| Url { address: socket.to_owned(), database, ..Url::default() })
    }
}

impl FromStr for Url {
    type Err = BuildError;

    fn from_str(text: &str) -> Result<Url, BuildError> {
        let text = text.trim();
        if text.starts_with("unix://") || text.starts_with('/') {
            let problem = format!("invalid endpoint {text:?}: expected unix:///path[?db=number]");
            return Url::of_socket(text).ok_or(BuildError(problem));
        }
        // The login is taken off first: a password may have any character, and no error shows it.
        let (scheme, rest) = text.split_once("://").unwrap_or(("redis", text));
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = login.split_once(':').unwrap_or(("", login));
        let [user, password] =
            [user, password].map(|it| (!it.is_empty()).then(|| percent_decode_str(it).collect()));
        let invalid =
            |expected| BuildError(format!("invalid endpoint {rest:?}: expected {expected}"));
        let has_tls = match scheme {
            "redis" | "valkey" => false,
            "rediss" | "valkeys" => true,
            _ => return Err(invalid("a redis://, rediss:// or unix:// URL")),
        };
        let no_address = || invalid("host:port, such as 127.0.0.1:7101");
        let uri: http::Uri = format!("{scheme}://{rest}").parse().map_err(|_| no_address())?;
        let authority = uri.authority().ok_or_else(no_address)?;
        let (address, lacks_port) = (authority.to_string(), authority.as_str() == authority.host());
        let database = match &rest[address.len()..] {
            "" | "/" => None,
            path => {
                let number = path.strip_prefix('/').and_then(|number| number.parse().ok());
                Some(number.ok_or_else(|| invalid("a database number after the /"))?)
            }
        };
        let url = Url { has_tls, user, password, database, address, lacks_port };
        is_endpoint(&url.endpoint(1)).then_some(url).ok_or_else(no_address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_needs_no_escapes() {
        for password in ["a/b+c=", "a@b", "a#b?c", "a b", "12/3", "a:b", "é"] {
            let url: Url = format!("rediss://app:{password}@[::1]/3").parse().unwrap();
            assert_eq!((url.endpoint(6379).as_str(), url.database), ("[::1]:6379", Some(3)));
            assert_eq!((url.user, url.password), (Some("app".into()), Some(password.into())));
        }
    }

    #[test]
    fn a_socket_gets_no_port() {
        let url: Url = "unix:///run/my app/kv.sock?db=2".parse().unwrap();
        assert_eq!((&*url.endpoint(6379), url.database), ("unix:///run/my app/kv.sock", Some(2)));
    }

    #[test]
    fn nothing_after_the_address_is_ignored() {
        for text in ["a b", "a:1:2", "a:", "a?db=2", "a/1?x", "a#1", "a/256", "unix://", "/a"] {
            assert!(text.parse::<Url>().is_err(), "{text}");
        }
    }
}
