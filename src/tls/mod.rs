//! TLS with `rustls`: certificate and password files, and a non-blocking transport.

mod files;
mod transport;
mod trust;

pub(crate) use files::provider;
pub(crate) use files::{NodeTls, is_server_certificate, is_valid_for, server_name};
pub use files::{connector, load_secrets, locate, login_flags, read_password};
pub use transport::Transport;
pub use trust::ca_warning;
pub(crate) use trust::warning;
