//! One of the proxy's sockets, with its unwritten output.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;

use mio::net::TcpStream;
use mio::{Interest, Registry, Token};
use raftkv_base::limits;
use raftkv_base::types::Instant;
use raftkv_proxy::SocketId;
use raftkv_sys::sockets::{discard_on_close, limit_unsent, tune_client, tune_link};

use crate::tls::Transport;

pub(super) struct Socket {
    stream: Transport,
    /// The output in chunks, so that a long reply is not copied again, and its memory is freed as
    /// soon as it has been written.
    output: VecDeque<Vec<u8>>,
    /// How much of the first chunk has been written.
    written: usize,
    backlog: usize,
    /// The backlog that the proxy knows of.
    pub(crate) reported_backlog: usize,
    /// The sending side is closed once the output has been written.
    is_closing: bool,
    is_writable: bool,
    /// Whether a read may return something. The socket is then in the loop's list.
    pub(crate) is_readable: bool,
    /// The other side has closed, so a short read does not mean that nothing is left to report.
    is_read_closed: bool,
    /// The end of the input has been read.
    pub(crate) is_ended: bool,
    /// The node's name and address, until it has sent something.
    pub(crate) dialling: Option<(String, SocketAddr)>,
    /// When it is dropped, if the proxy has closed it.
    pub(crate) linger_until: Option<Instant>,
}

impl Socket {
    fn new(stream: Transport) -> Socket {
        Socket {
            stream,
            output: VecDeque::new(),
            written: 0,
            backlog: 0,
            reported_backlog: 0,
            is_closing: false,
            is_writable: true,
            is_readable: false,
            is_read_closed: false,
            is_ended: false,
            dialling: None,
            linger_until: None,
        }
    }

    /// A client's connection. That of a Unix socket has the same type; see `unix_socket.rs`.
    pub(crate) fn accepted(stream: TcpStream) -> Socket {
        tune_client(&stream);
        Socket::new(Transport::accepted(stream, None))
    }

    pub(crate) fn dial(
        name: String,
        address: SocketAddr,
        tls: Option<&Arc<rustls::ClientConfig>>,
    ) -> io::Result<Socket> {
        let stream = TcpStream::connect(address)?;
        tune_link(&stream);
        limit_unsent(&stream, limits::CHANNEL_UNSENT_BYTES);
        let stream = Transport::dialled(stream, tls, &name)?;
        // On macOS, a write fails until the poll has reported the connection.
        Ok(Socket { dialling: Some((name, address)), is_writable: false, ..Socket::new(stream) })
    }

    pub(crate) fn register(&mut self, registry: &Registry, id: SocketId) -> io::Result<()> {
        let (token, interest) = (Token(id.0 as usize), Interest::READABLE | Interest::WRITABLE);
        registry.register(&mut self.stream.socket, token, interest)
    }

    pub(crate) fn discard_on_close(&self) {
        discard_on_close(&self.stream.socket);
    }

    /// Records a poll event. Returns whether the socket has just become readable.
    pub(crate) fn note(&mut self, event: &mio::event::Event) -> bool {
        self.is_read_closed |= event.is_read_closed() || event.is_error();
        self.is_writable |= event.is_writable() || event.is_write_closed() || event.is_error();
        let has_input = (event.is_readable() || self.is_read_closed) && !self.is_ended;
        has_input && !std::mem::replace(&mut self.is_readable, true)
    }

    pub(crate) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let result = self.stream.read(buffer);
        (self.is_readable, self.is_ended) = match &result {
            Ok(0) => (false, true),
            Ok(count) => {
                (*count == buffer.len() || self.is_read_closed || self.stream.has_ended(), false)
            }
            Err(error) => (false, error.kind() != ErrorKind::WouldBlock),
        };
        result
    }

    pub(crate) fn append(&mut self, mut bytes: Vec<u8>) {
        // The backlog counts lengths, so a chunk that has to wait must not keep spare capacity.
        if self.backlog > 0 {
            bytes.shrink_to_fit();
        }
        self.backlog += bytes.len();
        self.output.push_back(bytes);
    }

    /// After a failed write, drops the output and lets the next reads find the rest of the input.
    pub(crate) fn discard_output(&mut self) {
        (self.output, self.written, self.backlog, self.is_closing) = Default::default();
        self.is_read_closed = true;
    }

    pub(crate) fn close_write(&mut self) {
        self.is_closing = true;
    }

    pub(crate) fn backlog(&self) -> usize {
        self.backlog
    }

    pub(crate) fn wants_flush(&self) -> bool {
        self.is_writable && (self.backlog > 0 || self.is_closing || self.stream.wants_write())
    }

    /// Writes as much as the kernel accepts.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        match self.is_writable.then(|| self.write_all()) {
            Some(Err(error)) if error.kind() == ErrorKind::WouldBlock => self.is_writable = false,
            Some(result) => return result,
            None => {}
        }
        Ok(())
    }

    fn write_all(&mut self) -> io::Result<()> {
        while let Some(chunk) = self.output.front() {
            let count = self.stream.write(&chunk[self.written..])?;
            (self.written, self.backlog) = (self.written + count, self.backlog - count);
            if self.written == chunk.len() {
                self.output.pop_front();
                self.written = 0;
            }
        }
        self.stream.flush()?;
        if std::mem::take(&mut self.is_closing) { self.stream.close_write() } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn dialled_socket_is_written_only_once_it_has_connected() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut socket = Socket::dial("node".into(), listener.local_addr().unwrap(), None).unwrap();
        let (mut poll, mut events) = (mio::Poll::new().unwrap(), mio::Events::with_capacity(1));
        socket.register(poll.registry(), SocketId(1)).unwrap();
        socket.append(b"hello".to_vec());
        socket.flush().unwrap();
        assert_eq!(socket.backlog(), 5);
        poll.poll(&mut events, Some(Duration::from_secs(30))).unwrap();
        socket.note(events.iter().next().unwrap());
        socket.flush().unwrap();
        assert_eq!(socket.backlog(), 0);
    }
}
