//! Platform-specific code for the event loop. Every platform provides the same items:
//!
//! | name | what |
//! |---|---|
//! | `now` | a clock that counts suspension, if there is one |
//! | `raise_descriptor_limit` | lets the process open as many sockets as allowed; returns how many |
//! | `out_of_descriptors` | whether accepting failed because descriptors or buffers have run out |
//! | `disk_space` | the free and the total bytes of the disk of a directory, if the system tells them |
//! | `keepalive` | the TCP keepalive settings that the system supports |
//! | `ACCEPTED_INHERIT` | whether accepted sockets inherit the options of their listener |
//! | `REUSE_ADDRESS` | whether the option SO_REUSEADDR has the same meaning as on Unix |
//! | `share_port` | lets several programs of this machine receive the same datagrams |
//! | `Signals` | requests to stop from outside |
//! | `PollAlarm` | wakes the poll at a given time |

#[cfg(unix)]
mod unix;
#[cfg(unix)]
pub use unix::*;

#[cfg(not(unix))]
mod other;
#[cfg(not(unix))]
pub use other::*;

#[cfg(any(target_os = "linux", target_os = "android"))]
mod alarm_linux;
#[cfg(any(target_os = "linux", target_os = "android"))]
pub use alarm_linux::PollAlarm;

#[cfg(not(any(target_os = "linux", target_os = "android")))]
mod alarm_other;
#[cfg(not(any(target_os = "linux", target_os = "android")))]
pub use alarm_other::PollAlarm;

/// The free space on the disk of a directory, if the system tells it.
pub(crate) fn free_bytes(directory: &std::path::Path) -> Option<u64> {
    disk_space(directory).map(|(free, _)| free)
}
