//! Gives each run a directory with its inputs, and finds out what the run has written there.
//!
//! The files are copies of objects in the store, so no run can change what the next one sees. Afterwards, what the run
//! has created or changed is removed from the directory, which then waits as a *spare*. The next run gets the spare that
//! is most like its inputs, and only the differences are copied.

mod outputs;
#[cfg(all(test, unix))]
mod tests;

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use mutirao_auth::nonce;
use mutirao_os::{Stamp, create_scratch_dir, nanoseconds_of, shows_changes};
use mutirao_sorted::Order;
use mutirao_wire::files::{PARAMS_FILE, STDIN_FILE};
pub use outputs::Outputs;

use crate::local::{self, at, remove_all};
use crate::store::Store;
use crate::{FileEntry, Hasher, LARGE, Name, Node, Pulse, Pulsing, Source, Tree, pass_on};

/// The directory of the files, inside that of a run.
pub const FILES: &str = "files";

/// A spare that no run has used for this long is deleted.
const KEPT_FOR: Duration = Duration::from_secs(3600);

const MAX_SPARES: usize = 256;

/// How many files of a tree are looked up to tell how much a spare is like it.
const SAMPLES: usize = 64;

/// The file that a job finds in `$INPUT`: the input named `stdin`, or else the only one.
pub fn main_input(tree: &Tree, datasets: &[Name]) -> Option<Name> {
    let has_dataset = |top: &Name| datasets.iter().any(|dataset| dataset.first() == *top);
    let mut at_top =
        tree.iter().filter(|(it, _)| it.depth() == 1 && !has_dataset(it) && it.at_top() != Some(PARAMS_FILE));
    let only = if let (Some((only, _)), None) = (at_top.next(), at_top.next()) { Some(only.clone()) } else { None };
    [Name::parse(STDIN_FILE), only].into_iter().flatten().find(|it| matches!(tree.get(it), Some(Node::File(_))))
}

/// An input in a directory.
struct Placed {
    node: Node,
    stamp: Stamp,
    /// Whether the file was so new at the start of the run that a change may not show in its stamp.
    is_unsettled: bool,
}

impl Placed {
    /// Whether it has not been touched, as far as a stamp shows.
    fn is_as_placed(&self, found: &Metadata) -> bool {
        let now = Stamp::of(found);
        match self.node {
            Node::Directory => found.is_dir() && (now.mode, now.owner) == (self.stamp.mode, self.stamp.owner),
            Node::File(_) => found.is_file() && now == self.stamp,
            Node::Link(_) => found.is_symlink() && now == self.stamp,
        }
    }
}

/// The directory of a run. It is deleted when this is dropped.
pub struct Checkout {
    /// Holds [`FILES`], and beside it what is too long for the result.
    root: PathBuf,
    /// The empty name stands for [`FILES`] itself.
    placed: HashMap<Name, Placed>,
    /// Whether stamps show every change on its disk.
    shows_changes: bool,
    /// What the run has created or changed, without what is below these names. `None` until that was looked for.
    changed: Option<Vec<PathBuf>>,
    /// The size of the inputs.
    pub bytes: u64,
    used: Instant,
    /// When it was given to the run.
    provided: SystemTime,
}

impl Drop for Checkout {
    fn drop(&mut self) {
        if let Err(error) = remove_all(&self.root) {
            log::warn!("cannot delete the directory of a job, {}: {error}", self.root.display());
        }
    }
}

/// The spares of a worker.
#[derive(Default)]
pub struct Spares(Mutex<Vec<Checkout>>);

impl Spares {
    fn all(&self) -> MutexGuard<'_, Vec<Checkout>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes `root` the directory of a run with this tree, whose objects are in the store, and with the directories
    /// above the paths in `outputs`.
    ///
    /// Fails with `StorageFull` if the disk has no room. After `InvalidData`, the store has forgotten objects that were
    /// damaged; fetch them and try again.
    pub fn provide(
        &self,
        tree: &Tree,
        outputs: &[Name],
        store: &Store,
        root: &Path,
        pulse: Pulse<'_>,
    ) -> io::Result<Checkout> {
        let spare = self.take_best(tree).and_then(|spare| spare.move_to(root).ok());
        let mut checkout = spare.map_or_else(|| Checkout::create(root), Ok)?;
        let without_links;
        let tree = if tree.has_links() && !local::takes_links(root) {
            without_links = tree.without_links()?;
            &without_links
        } else {
            tree
        };
        if checkout.remove_others(tree, outputs).is_err() {
            drop(checkout);
            checkout = Checkout::create(root)?;
        }
        let missing = Vec::from_iter(tree.iter().filter(|(name, _)| !checkout.placed.contains_key(name)));
        let size = |(_, node): &(_, &Node)| if let Node::File(file) = node { file.content.size } else { 0 };
        let bytes = missing.iter().map(size).fold(0, u64::saturating_add);
        if bytes > 0 && bytes > store.room() {
            self.trim(0);
            store.make_room(bytes)?;
        }
        checkout.add(&missing, store, pulse)?;
        for output in outputs {
            // If an input is in the way, the command will say so.
            let _: io::Result<()> = checkout.add_directory(output.parent());
        }
        checkout.bytes = tree.bytes();
        checkout.provided = SystemTime::now();
        Ok(checkout)
    }

    /// The spare that saves most copying. A large one that has little in common with the tree is left for others.
    fn take_best(&self, tree: &Tree) -> Option<Checkout> {
        let step = tree.len().div_ceil(SAMPLES).max(1);
        let samples = Vec::from_iter(tree.iter().step_by(step));
        let cost = |node: &Node| 4096 + if let Node::File(file) = node { file.content.size } else { 0 };
        let all: u64 = samples.iter().map(|(_, node)| cost(node)).sum();
        let mut spares = self.all();
        let mut best = None;
        for (at, spare) in spares.iter().enumerate().rev() {
            let has = |(name, node): &&(&Name, &Node)| spare.placed.get(name).is_some_and(|it| it.node == **node);
            let common: u64 = samples.iter().filter(has).map(|(_, node)| cost(node)).sum();
            let is_worth_it = common.saturating_mul(8 * step as u64) >= spare.bytes || spare.bytes <= 4 * tree.bytes();
            if is_worth_it && best.is_none_or(|(most, _)| common > most) {
                best = Some((common, at));
                if common == all {
                    break;
                }
            }
        }
        best.map(|(_, at)| spares.remove(at))
    }

    /// Takes the directory of a run that has ended as a spare, if it can be one. `max_bytes` limits all spares.
    pub fn take_back(&self, mut checkout: Checkout, max_bytes: u64) {
        let Some(changed) = checkout.changed.take().filter(|_| checkout.bytes < max_bytes) else { return };
        if changed.iter().try_for_each(|path| remove_all(path)).is_ok() {
            checkout.used = Instant::now();
            self.all().push(checkout);
            self.trim(max_bytes);
        }
    }

    /// Deletes spares until at most `max_bytes` are left, and those that are too old.
    pub fn trim(&self, max_bytes: u64) {
        // These are dropped after the lock, because deleting takes time.
        let mut removed = Vec::new();
        let mut spares = self.all();
        let mut bytes: u64 = spares.iter().map(|spare| spare.bytes.max(1)).sum();
        while spares
            .first()
            .is_some_and(|it| bytes > max_bytes || spares.len() > MAX_SPARES || it.used.elapsed() > KEPT_FOR)
        {
            bytes -= spares[0].bytes.max(1);
            removed.push(spares.remove(0));
        }
        drop(spares);
    }
}

impl Checkout {
    /// Takes over a directory that may not exist, and has no inputs.
    pub fn of(root: &Path) -> Checkout {
        let placed = HashMap::new();
        Checkout {
            root: root.to_owned(),
            placed,
            shows_changes: false,
            changed: None,
            bytes: 0,
            used: Instant::now(),
            provided: SystemTime::now(),
        }
    }

    fn create(root: &Path) -> io::Result<Checkout> {
        let mut checkout = Checkout::of(root);
        let dir = checkout.dir();
        create_scratch_dir(&dir).map_err(at(&dir))?;
        checkout.shows_changes = shows_changes(&dir);
        checkout.note(Name::default(), Node::Directory, &dir.symlink_metadata()?);
        Ok(checkout)
    }

    /// The directory with the inputs.
    pub fn dir(&self) -> PathBuf {
        self.root.join(FILES)
    }

    /// Lets what is at this path count as written by the run.
    pub fn count_as_output(&mut self, path: &Name) {
        self.placed.retain(|name, _| name != path && !name.is_below(path));
    }

    /// Gives the inputs that are read-only at the client that mode, or else makes them writable again. A spare keeps
    /// whichever it had last.
    pub fn protect_read_only(&mut self, is_protected: bool) -> io::Result<()> {
        let dir = self.dir();
        for (name, placed) in &mut self.placed {
            let Node::File(entry) = placed.node else { continue };
            let mode = entry.mode | if is_protected { 0o400 } else { 0o600 };
            if entry.mode & 0o200 == 0 && placed.stamp.mode != mode {
                let file = File::open(dir.join(name.to_path()?))?;
                local::set_mode(&file, mode);
                placed.stamp = Stamp::of(&file.metadata()?);
                placed.is_unsettled = true;
            }
        }
        Ok(())
    }

    fn move_to(mut self, root: &Path) -> io::Result<Checkout> {
        fs::rename(&self.root, root)?;
        self.root = root.to_owned();
        Ok(self)
    }

    fn note(&mut self, name: Name, node: Node, metadata: &Metadata) {
        let is_unsettled = matches!(node, Node::File(_));
        self.placed.insert(name, Placed { node, stamp: Stamp::of(metadata), is_unsettled });
    }

    /// Whether the directory itself is still ours. If it has become a link, the files behind it are not.
    fn is_intact(&self) -> bool {
        let own = self.placed.get(&Name::default());
        own.zip(self.dir().symlink_metadata().ok()).is_some_and(|(own, found)| own.is_as_placed(&found))
    }

    /// Removes everything that is not as `tree` has it, except for directories above `outputs`.
    fn remove_others(&mut self, tree: &Tree, outputs: &[Name]) -> io::Result<()> {
        if !self.is_intact() {
            return Err(ErrorKind::NotFound.into());
        }
        let dir = self.dir();
        let mut before = std::mem::take(&mut self.placed);
        self.placed.reserve(before.len());
        self.placed.extend(before.remove_entry(&Name::default()));
        walk(&dir, &Name::default(), &mut |name, path, found| {
            let above_output = || outputs.iter().any(|output| output.is_below(name)).then_some(&Node::Directory);
            let wanted = tree.get(name).or_else(above_output);
            let is_right = |it: &Placed| it.is_as_placed(found) && wanted == Some(&it.node);
            match before.remove_entry(name).filter(|(_, it)| is_right(it)) {
                Some((name, mut placed)) => {
                    placed.is_unsettled = placed.is_unsettled && !placed.stamp.settles_in().is_zero();
                    self.placed.insert(name, placed);
                    Ok(found.is_dir())
                }
                None => remove_all(path).map(|()| false),
            }
        })
    }

    /// Creates a directory and those above it. They count as inputs, so they stay in a spare and are no outputs.
    fn add_directory(&mut self, name: Name) -> io::Result<()> {
        if !self.placed.contains_key(&name) {
            self.add_directory(name.parent())?;
            let path = local::make_place(&self.dir(), &name, true)?;
            self.note(name, Node::Directory, &path.symlink_metadata()?);
        }
        Ok(())
    }

    /// Creates these entries, of which each directory comes before what it holds.
    fn add(&mut self, entries: &[(&Name, &Node)], store: &Store, pulse: Pulse<'_>) -> io::Result<()> {
        let dir = self.dir();
        let mut reader = store.reader();
        let mut damage = Ok(());
        // Files without a time are a little older than all that the run writes.
        let now = nanoseconds_of(SystemTime::now() - Duration::from_secs(5));
        for (name, node) in entries {
            let path = dir.join(name.to_path()?);
            let made = match node {
                Node::Directory => fs::create_dir(&path),
                Node::Link(text) => local::make_link(text, &path),
                Node::File(file) => match reader.read(file.content, 0).and_then(|bytes| {
                    write_file(&path, file, store.checksum(file.content), now, &mut Pulsing(bytes, pulse))
                }) {
                    Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::NotFound) => {
                        store.forget(file.content)?;
                        damage = Err(io::Error::new(ErrorKind::InvalidData, format!("the input {name:?}: {error}")));
                        continue;
                    }
                    written => written,
                },
            };
            let made = made.and_then(|()| path.symlink_metadata()).map_err(|error| match error.kind() {
                ErrorKind::AlreadyExists => io::Error::other(format!(
                    "the disk of the worker cannot tell the input {name:?} from another one; it may ignore the case of names"
                )),
                // A limit of this worker says nothing about the next one.
                ErrorKind::InvalidInput | ErrorKind::FileTooLarge => io::Error::other(format!("the input {name:?}: {error}")),
                kind => io::Error::new(kind, format!("the worker cannot write the input {name:?}: {error}")),
            });
            self.note((*name).clone(), (*node).clone(), &made?);
        }
        if self.shows_changes && !entries.is_empty() {
            self.await_stamps()?;
        }
        damage
    }

    /// A new file is read again after the run, because a change may not show in its stamp. If that would take long, it
    /// waits instead until the clock of the disk has moved past all stamps.
    fn await_stamps(&mut self) -> io::Result<()> {
        let unsettled = || self.placed.values().filter(|it| it.is_unsettled);
        if unsettled().map(|it| it.stamp.size + 4096).sum::<u64>() < 4 * LARGE {
            return Ok(());
        }
        let newest = unsettled().map(|it| it.stamp.changed).max();
        let probe = self.root.join(nonce());
        // The coarsest clocks move every two seconds.
        let until = Instant::now() + Duration::from_secs(3);
        while Instant::now() < until {
            fs::write(&probe, "x")?;
            if Some(Stamp::at(&probe)?.changed) > newest {
                self.placed.values_mut().for_each(|it| it.is_unsettled = false);
                break;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        fs::remove_file(probe)
    }
}

/// Copies an object to a new file. The store is not synced and jobs can reach it, so the bytes are checked: against the
/// `checksum` from the verification of their hash, which is much faster, or else against the hash.
pub(crate) fn write_file(
    path: &Path,
    entry: &FileEntry,
    checksum: Option<u32>,
    now: i64,
    bytes: &mut dyn Read,
) -> io::Result<()> {
    let mut file = File::create_new(path)?;
    let mut hasher = Hasher::new();
    let mut summer = crc32fast::Hasher::new();
    pass_on(bytes.chain(io::repeat(0)).take(entry.content.size), |piece| {
        if checksum.is_some() {
            summer.update(piece);
        } else {
            hasher.update(piece);
        }
        file.write_all(piece)
    })??;
    match checksum {
        None => entry.content.check(hasher.finish())?,
        Some(checksum) if checksum == summer.finalize() => {}
        Some(_) => return Err(io::Error::new(ErrorKind::InvalidData, "its cached copy is damaged")),
    }
    // A job may change its copy of an input that is read-only at the client, unless its changes are merged.
    local::set_mode(&file, entry.mode | 0o600);
    local::set_modified(&file, entry.modified.unwrap_or(now));
    // A process that another thread is just starting has the file open for writing too, and until it has closed it the
    // file cannot be executed. It also shares this lock, so the second lock waits for that.
    if entry.is_executable() && file.lock().is_ok() {
        drop(file);
        File::open(path)?.lock_shared()?;
    }
    Ok(())
}

/// Gets the name, the path and the metadata of an entry, and returns whether to enter it.
type Visit<'a> = &'a mut dyn FnMut(&Name, &Path, &Metadata) -> io::Result<bool>;

/// Visits everything below `dir`, whose name is `name`, in the order of the names. Links are not followed.
fn walk(dir: &Path, name: &Name, visit: Visit<'_>) -> io::Result<()> {
    let read = |entry: io::Result<fs::DirEntry>| entry.and_then(|entry| Ok((entry.file_name(), entry.metadata()?)));
    let mut entries: Vec<_> = fs::read_dir(dir).and_then(|entries| entries.map(read).collect()).map_err(at(dir))?;
    entries.order_by(|(one, _), (other, _)| one.cmp(other));
    for (part, metadata) in entries {
        let path = dir.join(&part);
        let name = name.child(&part);
        if visit(&name, &path, &metadata)? {
            walk(&path, &name, visit)?;
        }
    }
    Ok(())
}
