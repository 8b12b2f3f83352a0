//! Finds out whether a run has opened any file below a directory. In any doubt it has, and so always outside Linux.

pub use system::Watch;

#[cfg(target_os = "linux")]
mod system {
    use std::collections::HashSet;
    use std::fs;
    use std::mem::MaybeUninit;
    use std::os::fd::OwnedFd;
    use std::path::PathBuf;
    use std::sync::{LazyLock, Mutex};

    use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
    use rustix::io::Errno;

    /// The most directories of one run. All programs of a user share a limited number of watches.
    const MAX_WATCHED: usize = 512;

    /// One queue of events serves all runs, because a user has few of them, and closing one takes milliseconds.
    static EVENTS: LazyLock<Option<OwnedFd>> =
        LazyLock::new(|| inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok());

    /// The watched directories in which no file was opened.
    static UNREAD: LazyLock<Mutex<HashSet<i32>>> = LazyLock::new(Mutex::default);

    /// The watches of a directory and of all below it.
    pub struct Watch(Vec<i32>);

    impl Watch {
        /// `None` if the directory cannot be watched.
        pub fn begin(dir: PathBuf) -> Option<Watch> {
            let mut all = vec![dir];
            let mut watch = Watch(Vec::new());
            while let Some(dir) = all.get(watch.0.len()).cloned() {
                for entry in fs::read_dir(&dir).ok()? {
                    let entry = entry.ok()?;
                    if entry.file_type().ok()?.is_dir() {
                        all.push(entry.path());
                    }
                }
                if all.len() > MAX_WATCHED {
                    return None;
                }
                let id = inotify::add_watch(EVENTS.as_ref()?, &dir, WatchFlags::OPEN | WatchFlags::MOVED_FROM).ok()?;
                watch.0.push(id);
                UNREAD.lock().ok()?.insert(id);
            }
            Some(watch)
        }

        /// Whether no file was opened or moved. Listing a directory does not count, because a guard does that too.
        pub fn is_unread(&self) -> bool {
            let (Some(events), Ok(mut unread)) = (EVENTS.as_ref(), UNREAD.lock()) else { return false };
            let mut buffer = [MaybeUninit::uninit(); 4096];
            let mut reader = inotify::Reader::new(events, &mut buffer);
            loop {
                match reader.next() {
                    Ok(event) if event.events().contains(ReadFlags::QUEUE_OVERFLOW) => unread.clear(),
                    Ok(event) if event.events().contains(ReadFlags::ISDIR) => {}
                    Ok(event) => _ = unread.remove(&event.wd()),
                    Err(error) => return error == Errno::AGAIN && self.0.iter().all(|id| unread.contains(id)),
                }
            }
        }
    }

    impl Drop for Watch {
        fn drop(&mut self) {
            let Some(events) = EVENTS.as_ref() else { return };
            // The last event of each watch takes it out of `UNREAD`.
            self.0.iter().for_each(|id| _ = inotify::remove_watch(events, *id));
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    /// This system does not tell which files are opened.
    pub enum Watch {}

    impl Watch {
        pub fn begin(_: std::path::PathBuf) -> Option<Watch> {
            None
        }

        pub fn is_unread(&self) -> bool {
            match *self {}
        }
    }
}
