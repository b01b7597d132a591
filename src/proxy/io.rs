//! What the proxy asks its driver to do.

use raftkv_proto::proxy::LinkName;

use super::shared::SharedConnection;

/// Identifies a socket. An ID is not reused while events for its socket can still arrive.
///
/// The high bits are the socket's owner: a client connection, a node or a shared connection. The low
/// bits count the owner's links, and are 0 for a client's own socket. A client's link is a channel, so
/// the driver never sees its ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SocketId(pub u64);

/// Nodes rely on this width; see [`LinkName`].
const LINK_BITS: u32 = 16;
const LINKS: u64 = (1 << LINK_BITS) - 1;

impl SocketId {
    /// Every ID is at least this, so a driver can use lower numbers for other things.
    pub const FIRST: u64 = 1 << LINK_BITS;

    pub fn owner(self) -> u64 {
        self.0 >> LINK_BITS
    }

    /// Whether a client has opened the socket.
    pub fn is_client(self) -> bool {
        self.0 & LINKS == 0
    }

    /// The ID of the owner's next link.
    pub(super) fn next_link(self) -> SocketId {
        SocketId(self.0 & !LINKS | ((self.0 & LINKS) % LINKS + 1))
    }
}

/// An action for the driver.
#[derive(Debug)]
pub enum Effect {
    /// Connect to a node. Output may follow at once. A failure is reported with `Proxy::lost`.
    Connect(SocketId, String),
    /// Append bytes to a socket's output.
    Send(SocketId, Vec<u8>),
    /// Close the sending side once the output has been written.
    CloseWrite(SocketId),
    /// Close a socket. A client first gets its remaining output.
    Close(SocketId),
    /// Close a socket and discard its unsent output, so that the kernel cannot deliver it later.
    Reset(SocketId),
    /// Log a line.
    Log(log::Level, String),
}

/// Prepares a buffer that [`Io::flush`] has emptied, so that it need not grow in many small steps.
#[inline]
pub(super) fn prepared(output: &mut Vec<u8>) -> &mut Vec<u8> {
    if output.capacity() == 0 {
        output.reserve(4096);
    }
    output
}

/// Collects effects and the output of links, and hands out socket IDs.
#[derive(Debug)]
pub(super) struct Io {
    pub(crate) effects: Vec<Effect>,
    pub(crate) shared: Vec<SharedConnection>,
    last_owner: u64,
    secret: u64,
}

impl Io {
    pub(crate) fn new(secret: u64, last_owner: u64) -> Io {
        Io { effects: Vec::new(), shared: Vec::new(), last_owner, secret }
    }

    /// The name under which a node knows a link.
    pub(crate) fn name_of(&self, link: SocketId) -> LinkName {
        (u128::from(self.secret) << 64 | u128::from(link.0)).to_be_bytes()
    }

    pub(crate) fn new_owner(&mut self) -> SocketId {
        self.last_owner += 1;
        SocketId(self.last_owner << LINK_BITS)
    }

    /// Hands `output` to the driver, unless it is empty.
    pub(crate) fn flush(&mut self, socket: SocketId, output: &mut Vec<u8>) {
        if !output.is_empty() {
            self.effects.push(Effect::Send(socket, std::mem::take(output)));
        }
    }

    pub(crate) fn log(&mut self, level: log::Level, text: String) {
        self.effects.push(Effect::Log(level, text));
    }
}
