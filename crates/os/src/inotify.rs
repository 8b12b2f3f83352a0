//! Linux's inotify, which reports what happens to watched files and directories. Elsewhere [`Inotify::new`] returns
//! `None`, as it does at the user's limit, so callers need one fallback and no conditional compilation.
//!
//! The constants are the bits of `inotify(7)`, without the prefix `IN_`.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

pub const MODIFY: u32 = 0x2;
pub const ATTRIB: u32 = 0x4;
pub const CLOSE_WRITE: u32 = 0x8;
pub const CLOSE_NOWRITE: u32 = 0x10;
pub const OPEN: u32 = 0x20;
pub const MOVED_FROM: u32 = 0x40;
pub const MOVED_TO: u32 = 0x80;
pub const CREATE: u32 = 0x100;
pub const DELETE: u32 = 0x200;
pub const DELETE_SELF: u32 = 0x400;
pub const MOVE_SELF: u32 = 0x800;
pub const DONT_FOLLOW: u32 = 0x0200_0000;
pub const ISDIR: u32 = 0x4000_0000;

/// The events that add a name to a directory or remove one.
pub const NAME_CHANGES: u32 = CREATE | DELETE | MOVED_FROM | MOVED_TO;

pub enum InotifyEvent<'a> {
    /// The events in `mask` have happened to a watched path or, with `child`, to that entry of a watched directory.
    Seen { watch: i32, mask: u32, child: Option<&'a OsStr> },
    /// The queue has overflowed or cannot be read, so anything may have happened.
    Lost,
}

/// A queue of events. Each user may have only a few, and closing one takes milliseconds.
#[derive(Debug)]
pub struct Inotify(#[cfg(target_os = "linux")] std::os::fd::OwnedFd);

#[cfg(target_os = "linux")]
impl Inotify {
    pub fn new() -> Option<Inotify> {
        use rustix::fs::inotify::{CreateFlags, init};
        init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok().map(Inotify)
    }

    /// Watches a path for the events in `mask`, and returns the watch's id. `None` if the path cannot be watched, or
    /// the user has no watches left.
    pub fn add(&self, path: &Path, mask: u32) -> Option<i32> {
        rustix::fs::inotify::add_watch(&self.0, path, rustix::fs::inotify::WatchFlags::from_bits_retain(mask)).ok()
    }

    /// Ends a watch, which queues a last event for it. Does nothing if deleting its file has ended it already.
    pub fn remove(&self, watch: i32) {
        let _: Result<(), _> = rustix::fs::inotify::remove_watch(&self.0, watch);
    }

    /// Waits at most `timeout` for an event. Returns true only if the queue is certainly still empty.
    pub fn stays_empty(&self, timeout: Duration) -> bool {
        use rustix::event::{PollFd, PollFlags, poll};
        poll(&mut [PollFd::new(&self.0, PollFlags::IN)], timeout.try_into().ok().as_ref()) == Ok(0)
    }

    /// Takes the queued events without waiting. It stops soon after `limit` of them, even if more keep arriving.
    pub fn drain(&self, limit: usize, mut on_event: impl FnMut(InotifyEvent<'_>)) {
        use std::os::unix::ffi::OsStrExt;

        use rustix::fs::inotify::{ReadFlags, Reader};
        let mut buffer = [std::mem::MaybeUninit::uninit(); 16 << 10];
        let mut reader = Reader::new(&self.0, &mut buffer);
        let mut count = 0;
        while count <= limit || !reader.is_buffer_empty() {
            count += 1;
            match reader.next() {
                Ok(event) if event.events().contains(ReadFlags::QUEUE_OVERFLOW) => on_event(InotifyEvent::Lost),
                Ok(event) => {
                    let child = event.file_name().map(|child| OsStr::from_bytes(child.to_bytes()));
                    on_event(InotifyEvent::Seen { watch: event.wd(), mask: event.events().bits(), child });
                }
                Err(rustix::io::Errno::AGAIN) => return,
                Err(_) => return on_event(InotifyEvent::Lost),
            }
        }
    }
}

#[cfg(not(target_os = "linux"))]
impl Inotify {
    pub fn new() -> Option<Inotify> {
        None
    }

    pub fn add(&self, _: &Path, _: u32) -> Option<i32> {
        None
    }

    pub fn remove(&self, _: i32) {}

    pub fn stays_empty(&self, _: Duration) -> bool {
        false
    }

    pub fn drain(&self, _: usize, _: impl FnMut(InotifyEvent<'_>)) {}
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn each_constant_names_its_event() {
        let base = tempfile::tempdir().unwrap();
        let [old, new, dir, link] = ["old", "new", "dir", "link"].map(|name| base.path().join(name));
        let inotify = Inotify::new().unwrap();
        let id = inotify.add(base.path(), NAME_CHANGES | MODIFY | ATTRIB | OPEN | CLOSE_WRITE | CLOSE_NOWRITE).unwrap();
        let masks = || {
            let mut all = Vec::new();
            inotify.drain(usize::MAX, |event| match event {
                InotifyEvent::Seen { mask, .. } => all.push(mask),
                InotifyEvent::Lost => panic!("events were lost"),
            });
            all
        };
        assert!(inotify.stays_empty(Duration::ZERO));
        fs::write(&old, "x").unwrap();
        assert!(!inotify.stays_empty(Duration::ZERO));
        assert_eq!(masks(), [CREATE, OPEN, MODIFY, CLOSE_WRITE]);
        fs::read(&old).unwrap();
        fs::set_permissions(&old, old.metadata().unwrap().permissions()).unwrap();
        fs::rename(&old, &new).unwrap();
        fs::remove_file(&new).unwrap();
        fs::create_dir(&dir).unwrap();
        assert_eq!(masks(), [OPEN, CLOSE_NOWRITE, ATTRIB, MOVED_FROM, MOVED_TO, DELETE, CREATE | ISDIR]);
        inotify.remove(id);
        assert_eq!(masks().len(), 1);
        std::os::unix::fs::symlink("nowhere", &link).unwrap();
        inotify.add(&link, MOVE_SELF | DELETE_SELF | DONT_FOLLOW).unwrap();
        fs::rename(&link, &new).unwrap();
        fs::remove_file(&new).unwrap();
        assert_eq!(masks()[..2], [MOVE_SELF, DELETE_SELF]);
    }
}
