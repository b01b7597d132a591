//! TLS with `rustls`: certificate and password files, and a non-blocking transport.

mod node;
mod transport;
mod trust;

pub(crate) use node::{NodeTls, common_name, is_server_certificate, is_valid_for};
pub use node::{load_secrets, locate, login_flags};
pub use transport::Transport;
pub use trust::peer_problem;
