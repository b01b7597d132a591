//! Operating system interfaces: memory, clocks, files, sockets and process statistics.
//!
//! What only Linux offers is in `linux/`. `portable/` has the same items, built on POSIX alone. It
//! is used on other systems, and on Linux with the `portable` feature, so that it can be tested
//! there. `build.rs` makes that choice, and sets `cfg(portable)`.

pub(crate) mod clock;
pub mod owner;
pub mod process;
pub mod service;
pub(crate) mod sockets;
pub mod text;

#[cfg_attr(not(portable), path = "linux/mod.rs")]
#[cfg_attr(portable, path = "portable/mod.rs")]
mod platform;

pub(crate) use platform::huge_pages;
pub use platform::{allocator, pages};
#[cfg(feature = "server")]
pub use platform::{files, wakeup};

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
