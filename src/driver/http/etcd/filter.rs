//! Changes two things that Go's gRPC client sends, before the HTTP/2 library reads them.
//!
//! **The `:authority` of each request is replaced.** gRPC servers ignore that header, and several releases of
//! etcd's client send one that is not valid, such as `http://host:2379` or `#initially=[host:2379]`. The
//! library would refuse their calls. The replacement has one byte. Header compression (RFC 7541) stays
//! correct: both sides number their table from its newest entry, and a table with smaller entries only keeps
//! old ones for longer.
//!
//! **A probe of the bandwidth is answered late.** The client sends that ping after every response, unless one
//! is unanswered, which doubles the packets of small calls. It has no timeout, and serves only to grow the
//! client's window, so its answer waits until there is enough output for the window to matter.

use std::ops::Range;

use bytes::{BufMut, BytesMut};

const PREFACE_BYTES: usize = 24;
const HEAD_BYTES: usize = 9;

/// The library refuses a longer frame.
const FRAME_BYTES: usize = 16 * 1024;

/// A frame's type, and two of its flags.
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// The number of `:authority` in the static table.
const AUTHORITY: usize = 1;

/// A string with its length.
const REPLACEMENT: &[u8] = b"\x01x";

/// The frames of the probe and of its answer.
const PROBE: &[u8] = b"\0\0\x08\x06\0\0\0\0\0\x02\x04\x10\x10\x09\x0e\x07\x07";
const ANSWER: &[u8] = b"\0\0\x08\x06\x01\0\0\0\0\x02\x04\x10\x10\x09\x0e\x07\x07";

/// The output after which a probe is answered: a quarter of the client's first window.
const PROBE_BYTES: usize = 16 * 1024;

/// The position in one connection's input.
#[derive(Debug)]
pub(super) struct Filter {
    /// How many of the next bytes pass unchanged.
    passing_bytes: usize,
    /// The start of a frame.
    held: Vec<u8>,
    is_probed: bool,
    /// The output since the last answer to a probe.
    output_bytes: usize,
}

impl Filter {
    pub(super) fn new() -> Filter {
        Filter { passing_bytes: PREFACE_BYTES, held: Vec::new(), is_probed: false, output_bytes: 0 }
    }

    /// Counts the connection's next output, which consists of whole frames, and may add one.
    pub(super) fn answer_probe(&mut self, output: &mut Vec<u8>) {
        self.output_bytes += output.len();
        if self.is_probed && self.output_bytes >= PROBE_BYTES {
            (self.is_probed, self.output_bytes) = (false, 0);
            output.extend_from_slice(ANSWER);
        }
    }

    /// Appends the connection's next bytes to `out`, except for an incomplete frame of headers.
    pub(super) fn pass(&mut self, bytes: &[u8], out: &mut BytesMut) {
        let mut joined = std::mem::take(&mut self.held);
        let mut rest = bytes;
        if !joined.is_empty() {
            joined.extend_from_slice(bytes);
            rest = &joined;
        }
        loop {
            let passed;
            (passed, rest) = rest.split_at(self.passing_bytes.min(rest.len()));
            self.passing_bytes -= passed.len();
            out.put_slice(passed);
            let Some(&[a, b, c, kind, ..]) = rest.first_chunk::<HEAD_BYTES>() else { break };
            let length = u32::from_be_bytes([0, a, b, c]) as usize;
            if !self.is_probed
                && let Some(after) = rest.strip_prefix(PROBE)
            {
                (self.is_probed, rest) = (true, after);
                continue;
            } else if kind != HEADERS || length > FRAME_BYTES {
                self.passing_bytes = HEAD_BYTES + length;
                continue;
            }
            let Some(frame) = rest.split_off(..HEAD_BYTES + length) else { break };
            match find_authority(frame).filter(|value| value.len() >= REPLACEMENT.len()) {
                None => out.put_slice(frame),
                Some(value) => {
                    out.put_uint((length - value.len() + REPLACEMENT.len()) as u64, 3);
                    out.put_slice(&frame[3..value.start]);
                    out.put_slice(REPLACEMENT);
                    out.put_slice(&frame[value.end..]);
                }
            }
        }
        self.held = rest.to_vec();
    }
}

/// Where a frame has the header's value with its length, unless it only refers to an earlier one.
fn find_authority(frame: &[u8]) -> Option<Range<usize>> {
    let has = |flag: u8| usize::from(frame[4] & flag != 0);
    let padding = has(PADDED) * usize::from(*frame.get(HEAD_BYTES)?);
    let end = frame.len().checked_sub(padding)?;
    let rest = &mut frame.get(HEAD_BYTES + has(PADDED) + 5 * has(PRIORITY)..end)?;
    loop {
        let name = match rest.first()?.leading_zeros() {
            // A reference to a whole header, and a change of the table's size.
            zeros @ (0 | 2) => {
                integer(rest, 7 - zeros)?;
                continue;
            }
            1 => integer(rest, 6)?,
            _ => integer(rest, 4)?,
        };
        let is_authority = name == AUTHORITY || name == 0 && string(rest)? == b":authority";
        let start = end - rest.len();
        string(rest)?;
        if is_authority {
            return Some(start..end - rest.len());
        }
    }
}

/// Takes a number that starts in the low `bits` of a byte.
fn integer(rest: &mut &[u8], bits: u32) -> Option<usize> {
    let most = (1 << bits) - 1;
    match usize::from(*rest.split_off_first()?) & most {
        first if first < most => Some(first),
        _ => raftkv_proto::varint::take(rest)?.checked_add(most),
    }
}

fn string<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = integer(rest, 7)?;
    rest.split_off(..length)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[&[u8]]) -> Vec<u8> {
        let payload = payload.concat();
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], &payload].concat()
    }

    #[test]
    fn only_the_value_changes_however_the_input_is_divided() {
        let input = |value: &[u8]| {
            let data = frame(0, 0, &[&frame(HEADERS, 0, &[b"\x41\x03a/b"])]);
            [
                vec![b'P'; PREFACE_BYTES],
                frame(HEADERS, 4, &[b"\x3f\xe1\x1f\x83\x86\x44\x02/A\x41", value, b"\xbe"]),
                data,
                frame(HEADERS, PADDED | PRIORITY, &[b"\x02\0\0\0\0\x41\x01", value, b"\0\0"]),
                frame(HEADERS, 4, &[b"\x40\x01a\x01A\x10\x0a:authority", value]),
                // It is empty, it is a reference, it lies in the padding, and it is cut off.
                frame(HEADERS, 4, &[b"\x41\x00"]),
                frame(HEADERS, 4, &[b"\x83\xbf"]),
                frame(HEADERS, PADDED, &[b"\x05\x83\x41\x03a/b"]),
                frame(HEADERS, 0, &[b"\x41\x09a/b"]),
                frame(HEADERS, 0, &[]),
            ]
            .concat()
        };
        let long = [&b"\xff\x80\x01"[..], &[b'/'; 255]].concat();
        for value in [&b"\x08http://a"[..], &long] {
            for size in 1..40 {
                let (mut filter, mut out) = (Filter::new(), BytesMut::new());
                input(value).chunks(size).for_each(|bytes| filter.pass(bytes, &mut out));
                assert_eq!(out, input(REPLACEMENT));
            }
        }
    }

    #[test]
    fn only_the_probe_waits_for_output() {
        let (mut filter, mut passed, preface) =
            (Filter::new(), BytesMut::new(), [0; PREFACE_BYTES]);
        let keepalive = frame(6, 0, &[&[0; 8]]);
        filter.pass(&[&preface, PROBE, &keepalive].concat(), &mut passed);
        assert_eq!(passed, [&preface[..], &keepalive].concat());
        for (bytes, added) in [(PROBE_BYTES - 1, &[][..]), (1, ANSWER), (PROBE_BYTES, &[])] {
            let mut output = vec![0; bytes];
            filter.answer_probe(&mut output);
            assert_eq!(&output[bytes..], added);
        }
    }
}
