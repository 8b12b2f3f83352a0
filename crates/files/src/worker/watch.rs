//! Learns from the kernel which entries of a run's directory may have changed, so that the others need no scan.
//!
//! An event only names a *suspect*; stamps and hashes decide, as in a full scan. Every input has an inotify watch of
//! its own, because a directory's watch misses changes through a hard link. Writes through a memory map have no event,
//! so a file is a suspect while it is open, and after it was closed for writing. That also covers processes that
//! outlive their run.
//!
//! There is no watch outside Linux, on file systems that other machines may change, and beyond the limit on watches.
//! If events are lost, a watch is lost for good, because it no longer knows which files are open.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::OsStr;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use std::{fs, thread};

use mutirao_os::inotify::{self, ATTRIB, CLOSE_NOWRITE, CLOSE_WRITE, Inotify, InotifyEvent, NAME_CHANGES, OPEN};

use crate::TreePath;

/// The entries that may have changed, each with whether it may have been written or replaced. A directory stands for
/// everything below it, so the empty path asks for a full scan.
pub(super) type Suspects = BTreeMap<TreePath, bool>;

/// overlayfs reports that a file is closed even if it is still mapped.
const OVERLAY: u32 = 0x794c_7630;

/// The file systems that only this kernel changes: ext4, XFS, Btrfs, ZFS, F2FS, tmpfs and overlayfs.
const LOCAL: [u32; 7] = [0xef53, 0x5846_5342, 0x9123_683e, 0x2fc1_2fc1, 0xf2f5_2010, 0x0102_1994, OVERLAY];

/// The pause between two reads of the event queue, which lets events accumulate.
const READ_INTERVAL: Duration = Duration::from_millis(2);

/// How often an idle reader checks whether its queue is still in use.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// What the events have shown about one run's directory.
#[derive(Default)]
struct Findings {
    suspects: Suspects,
    /// The open files, each with the number of times that it is open.
    open: HashMap<TreePath, u32>,
    /// On overlayfs, the files that were ever open for writing. `None` on other file systems.
    maybe_mapped: Option<HashSet<TreePath>>,
}

impl Findings {
    fn record(&mut self, name: &TreePath, event: u32, child: Option<&OsStr>) {
        if let Some(child) = child {
            if event & NAME_CHANGES != 0 {
                self.suspects.insert(name.child(child), true);
            }
            return;
        }
        // The worker moves the whole directory into the sandbox of a resident process, and back. If another
        // directory takes its place, the inode shows that.
        if name.is_empty() && event & inotify::MOVE_SELF != 0 {
            return;
        }
        if event == OPEN {
            *self.open.entry(name.clone()).or_default() += 1;
        } else if event == CLOSE_WRITE || event == CLOSE_NOWRITE {
            match self.open.get_mut(name) {
                Some(count @ 2..) => *count -= 1,
                _ => _ = self.open.remove(name),
            }
        }
        if let (Some(mapped), CLOSE_WRITE) = (&mut self.maybe_mapped, event) {
            mapped.insert(name.clone());
        }
        if event & (OPEN | CLOSE_NOWRITE) == 0 {
            *self.suspects.entry(name.clone()).or_default() |= event & ATTRIB == 0;
        }
    }
}

#[derive(Default)]
struct QueueState {
    /// For each inotify watch, the id of its [`ChangeWatch`] and the watched entry.
    entries: HashMap<i32, (u64, TreePath)>,
    /// The findings of each [`ChangeWatch`] that is not lost.
    findings: HashMap<u64, Findings>,
    next_id: u64,
    /// The number of watches that have been promised to all [`ChangeWatch`]es.
    reserved: usize,
}

/// An inotify instance. All directories share one, because a user may have only a few.
struct EventQueue {
    events: Inotify,
    /// The number of events that the kernel's queue holds.
    capacity: usize,
    /// Half of the watches that all programs of the user may have.
    max_watches: usize,
    state: Mutex<QueueState>,
}

impl EventQueue {
    /// Creates the instance, and a thread that keeps its queue from overflowing during a run.
    fn start() -> Option<Arc<EventQueue>> {
        let limit = |name| fs::read_to_string(format!("/proc/sys/fs/inotify/{name}")).ok()?.trim().parse().ok();
        let queue = Arc::new(EventQueue {
            capacity: limit("max_queued_events")?,
            max_watches: limit("max_user_watches")? / 2,
            events: Inotify::new()?,
            state: Mutex::default(),
        });
        let weak = Arc::downgrade(&queue);
        let follow = move || {
            while let Some(queue) = weak.upgrade() {
                queue.events.stays_empty(IDLE_TIMEOUT);
                drop(queue.current_state());
                thread::sleep(READ_INTERVAL);
            }
        };
        thread::Builder::new().name("changes".to_owned()).spawn(follow).ok().and(Some(queue))
    }

    fn state(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The state, including all events that happened before this call.
    fn current_state(&self) -> MutexGuard<'_, QueueState> {
        let mut state = self.state();
        let QueueState { entries, findings, .. } = &mut *state;
        // Stop after one queue's worth, because a busy job could otherwise hold the lock for ever.
        self.events.drain(self.capacity, |event| match event {
            InotifyEvent::Seen { watch, mask, child } => {
                if let Some((id, name)) = entries.get(&watch)
                    && let Some(findings) = findings.get_mut(id)
                {
                    findings.record(name, mask, child);
                }
            }
            InotifyEvent::Lost => findings.clear(),
        });
        state
    }
}

/// The source of a worker's [`ChangeWatch`]es. It uses no resources until the first one is needed.
#[derive(Default)]
pub(super) struct ChangeMonitor(OnceLock<Option<Arc<EventQueue>>>);

impl ChangeMonitor {
    /// The queue, if it can report the changes of this many entries in `dir`, and whether `dir` is on overlayfs.
    fn queue_for(&self, dir: &Path, entries: usize) -> Option<(&Arc<EventQueue>, bool)> {
        let kind = mutirao_os::filesystem_type(dir);
        if !LOCAL.contains(&kind) {
            return None;
        }
        let queue = self.0.get_or_init(EventQueue::start).as_ref()?;
        (entries <= queue.max_watches).then_some((queue, kind == OVERLAY))
    }

    /// Whether this many entries in `dir` can be watched, if other watches make room.
    pub(super) fn supports(&self, dir: &Path, entries: usize) -> bool {
        self.queue_for(dir, entries).is_some()
    }

    /// An empty watch with room for this many entries in `dir`. `None` if that is not supported, or if other
    /// watches have taken the room.
    pub(super) fn watch(&self, dir: &Path, entries: usize) -> Option<ChangeWatch> {
        let (queue, is_overlay) = self.queue_for(dir, entries)?;
        let mut state = queue.state();
        state.reserved = Some(state.reserved + entries).filter(|all| *all <= queue.max_watches)?;
        state.next_id += 1;
        let id = state.next_id;
        state.findings.insert(id, Findings { maybe_mapped: is_overlay.then(HashSet::new), ..Findings::default() });
        Some(ChangeWatch { queue: Arc::clone(queue), id, watches: HashMap::new(), reserved: entries })
    }

    /// Calls `work` while nobody reads the event queue. Its argument is the capacity of the queue.
    #[cfg(all(test, target_os = "linux"))]
    pub(super) fn while_stalled(&self, work: impl FnOnce(usize)) {
        let queue = self.0.get().unwrap().as_ref().unwrap();
        let _state = queue.state();
        work(queue.capacity);
    }
}

/// Watches the entries of one run's directory.
pub(super) struct ChangeWatch {
    queue: Arc<EventQueue>,
    id: u64,
    watches: HashMap<TreePath, i32>,
    /// This watch's part of [`QueueState::reserved`].
    reserved: usize,
}

impl ChangeWatch {
    /// Watches an entry that was just created, and clears it of suspicion. If that fails, the watch is lost.
    pub(super) fn add(&mut self, name: &TreePath, path: &Path, is_dir: bool) {
        // The kernel merges an event into an equal one before it, which would hide that a file is open twice. The
        // directory's event for each `open` and `close` separates them.
        let uses = OPEN | CLOSE_WRITE | CLOSE_NOWRITE;
        let changes = if is_dir { NAME_CHANGES } else { inotify::MODIFY };
        let mask = uses | changes | ATTRIB | inotify::MOVE_SELF | inotify::DELETE_SELF | inotify::DONT_FOLLOW;
        let mut state = self.queue.current_state();
        if self.watches.len() == self.reserved && state.reserved < self.queue.max_watches {
            self.reserved += 1;
            state.reserved += 1;
        }
        if self.watches.len() < self.reserved
            && let Some(findings) = state.findings.get_mut(&self.id)
            && let Some(watch) = self.queue.events.add(path, mask)
        {
            findings.suspects.remove(name);
            state.entries.insert(watch, (self.id, name.clone()));
            self.watches.insert(name.clone(), watch);
        } else {
            state.findings.remove(&self.id);
        }
    }

    /// Stops watching an entry, which makes it a suspect.
    pub(super) fn remove(&mut self, name: &TreePath) {
        let Some(watch) = self.watches.remove(name) else { return };
        let mut state = self.queue.current_state();
        state.entries.remove(&watch);
        self.queue.events.remove(watch);
        if let Some(findings) = state.findings.get_mut(&self.id) {
            findings.open.remove(name);
            findings.maybe_mapped.iter_mut().for_each(|mapped| _ = mapped.remove(name));
            findings.suspects.insert(name.clone(), true);
        }
    }

    /// The suspects since the last call with `forget`. `None` if the watch is lost.
    pub(super) fn suspects(&self, forget: bool) -> Option<Suspects> {
        let mut state = self.queue.current_state();
        let findings = state.findings.get_mut(&self.id)?;
        let mut all = if forget { std::mem::take(&mut findings.suspects) } else { findings.suspects.clone() };
        let in_use = findings.open.keys().chain(findings.maybe_mapped.iter().flatten());
        all.extend(in_use.map(|name| (name.clone(), true)));
        Some(all)
    }
}

impl Drop for ChangeWatch {
    fn drop(&mut self) {
        self.queue.state().findings.remove(&self.id);
        // Each removal is an event, so read the queue in between.
        for some in Vec::from_iter(self.watches.values()).chunks(256) {
            let mut state = self.queue.current_state();
            for watch in some {
                state.entries.remove(watch);
                self.queue.events.remove(**watch);
            }
        }
        self.queue.state().reserved -= self.reserved;
    }
}
