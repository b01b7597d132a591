//! Validates `host:port` addresses.
//!
//! Only the syntax is checked. Names are resolved on bind or connect, because a name that does not
//! resolve now may resolve later.

use crate::limits;

/// Describes why `address` is invalid, or returns `None` if it is valid.
pub fn problem(address: &str) -> Option<String> {
    const EXPECTED: &str = "expected host:port, such as \"10.0.0.1:7101\"";
    if address.len() > limits::ADDRESS_BYTES {
        return Some(format!("it is longer than {} bytes; {EXPECTED}", limits::ADDRESS_BYTES));
    }
    let Some((host, port)) = address.rsplit_once(':') else {
        return Some(format!("{address:?} has no port; {EXPECTED}"));
    };
    if !host_is_plausible(host) {
        return Some(format!("{address:?} has no valid host; {EXPECTED}"));
    }
    let digits = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
    match port.parse::<u16>() {
        Ok(number) if digits && number > 0 => None,
        _ => Some(format!("{address:?} has no port from 1 to 65535; {EXPECTED}")),
    }
}

/// Describes why `address` cannot be advertised to other nodes: it is invalid or a wildcard.
pub fn advertised_problem(address: &str) -> Option<String> {
    let is_unspecified = || {
        let parsed = address.parse().ok();
        parsed.is_some_and(|address: std::net::SocketAddr| address.ip().is_unspecified())
    };
    problem(address).or_else(|| {
        is_unspecified().then(|| {
            format!(
                "{address:?} is not reachable by other nodes; expected this server's own address \
                 (wildcard addresses belong under [listen])"
            )
        })
    })
}

/// Accepts a host name, an IPv4 address, or an IPv6 address in brackets.
fn host_is_plausible(host: &str) -> bool {
    if let Some(inner) = host.strip_prefix('[') {
        return inner
            .strip_suffix(']')
            .is_some_and(|address| address.parse::<std::net::Ipv6Addr>().is_ok());
    }
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    !host.is_empty() && host.bytes().all(allowed)
}
