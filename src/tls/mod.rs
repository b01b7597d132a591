//! TLS with `rustls`: certificate and password files, and a non-blocking transport.

mod files;
#[cfg(feature = "server")]
mod node;
#[cfg(feature = "server")]
mod transport;
#[cfg(feature = "server")]
mod trust;

pub use files::{connector, read_password};
pub(crate) use files::{provider, server_name, without_certificate};
#[cfg(feature = "server")]
pub(crate) use {
    node::{NodeTls, common_name, is_server_certificate, is_valid_for},
    trust::warning,
};
#[cfg(feature = "server")]
pub use {
    node::{load_secrets, locate, login_flags},
    transport::Transport,
    trust::ca_warning,
};
