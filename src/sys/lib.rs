//! The operating system's interfaces, as safe functions: clocks, memory, files and sockets.
//!
//! The crates that make decisions receive times and measurements as inputs. The event loops, storage,
//! the client and the tools get them here. There is no common state, so use each module on its own.
//! For example, an event loop calls [`clock::Clock::start`] once, and then passes
//! [`clock::Clock::now`] to its node with each input.
//!
//! | module | job |
//! |---|---|
//! | [`clock`] | Converts the system's clocks to raftkv's time types. |
//! | [`sockets`], [`tls`] | Set socket options; load certificates, keys and passwords. |
//! | [`process`] | Reports memory use, memory limits and CPU time. |
//! | [`text`] | Decodes text and paths as people save and type them. |
//! | `files`, `owner` | Direct I/O and reserved space; the owner of files that root creates. |
//! | `pages`, `allocator` | The server's global allocator; when the C allocator returns memory. |
//! | `huge_pages` | Contiguous buffers for large direct reads and writes. |
//! | `wakeup` | Descriptors that wake a poll, from another thread or at a deadline. |
//! | `service` | The service manager's protocols: readiness, the journal and inherited sockets. |
//!
//! The modules without a link need the feature `server`, which a client omits.
//!
//! What only Linux offers is in `linux/`. `portable/` has the same items, built on POSIX alone. It
//! is used on other systems, and on Linux with the feature `portable`, so that it can be tested
//! there. [`IS_PORTABLE`] tells which one a build has.
#![warn(unreachable_pub)]
// A client's build has only some of the callers.
#![cfg_attr(not(feature = "server"), allow(dead_code, unreachable_pub))]

pub mod clock;
#[cfg(feature = "server")]
pub mod owner;
pub mod pem;
pub mod process;
#[cfg(feature = "server")]
pub mod service;
pub mod sockets;
pub mod text;
pub mod tls;

#[cfg_attr(all(target_os = "linux", not(feature = "portable")), path = "linux/mod.rs")]
#[cfg_attr(any(feature = "portable", not(target_os = "linux")), path = "portable/mod.rs")]
mod platform;

#[cfg(feature = "server")]
pub use platform::{allocator, files, huge_pages, pages, wakeup};

/// Whether this build uses the portable implementation, which does not read `/proc`.
pub const IS_PORTABLE: bool = cfg!(any(feature = "portable", not(target_os = "linux")));

#[cfg(test)]
mod tests {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    use super::wakeup;

    #[test]
    fn event_is_readable_from_any_number_of_signals_until_it_is_cleared() {
        let event = wakeup::event().unwrap();
        let is_readable = || {
            let at_once = Timespec::default();
            poll(&mut [PollFd::new(&event, PollFlags::IN)], Some(&at_once)).unwrap() == 1
        };
        for signals in [0, 1, 255, 256, 257, 100_000] {
            (0..signals).for_each(|_| wakeup::signal(&event));
            assert_eq!(is_readable(), signals > 0);
            wakeup::clear(&event);
            assert!(!is_readable(), "{signals}");
        }
    }
}
