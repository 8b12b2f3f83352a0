//! A simulated disk for tests. It fails, crashes and loses power when the test says so.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use mutirao_sorted::SortedMap;

use super::disk::Disk;
use crate::Seal;

thread_local! {
    /// The seal of the disks that this thread makes.
    static SEAL: std::cell::RefCell<Seal> = std::cell::RefCell::default();
}

/// The operations at which a test plants its fault: all, but with sealed disks only every seventh, unless
/// `SEAL_ALL_POINTS` is set.
pub(crate) fn points(operations: usize) -> impl Iterator<Item = usize> {
    let is_sampled = SEAL.with_borrow(Seal::is_on) && std::env::var_os("SEAL_ALL_POINTS").is_none();
    (0..operations).step_by(if is_sampled { 7 } else { 1 })
}

/// Runs a test with sealed disks.
pub(crate) fn sealed(test: fn()) {
    SEAL.set(Seal::temporary());
    test();
    SEAL.take();
}

/// Bytes that the disk writes atomically.
const SECTOR: usize = 64;

#[derive(Clone, Default)]
struct SimFile {
    /// The content that survives a power cut.
    synced: Vec<u8>,
    /// Writes since the last sync.
    pending: Vec<(usize, Vec<u8>)>,
    /// The content that reads return.
    current: Vec<u8>,
}

impl SimFile {
    fn write(&mut self, at: usize, bytes: &[u8]) {
        assert!(at <= self.current.len(), "a write behind the end leaves a hole");
        overlay(&mut self.current, at, bytes);
        self.pending.push((at, bytes.to_vec()));
    }

    fn sync(&mut self) {
        for (at, bytes) in self.pending.drain(..) {
            overlay(&mut self.synced, at, &bytes);
        }
    }
}

fn overlay(file: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    // Lost bytes before `at` read as zeroes.
    file.resize(file.len().max(at + bytes.len()), 0);
    file[at..at + bytes.len()].copy_from_slice(bytes);
}

/// A simulated fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The process crashes: this operation and all later ones have no effect.
    Crash,
    /// The operation returns an error. A write may have happened in part, other operations not at all.
    Fail,
    /// The operation returns an error but took effect. A failed sync discards the data that it should have synced.
    FailAfter,
}

/// Which unsynced changes survive a power cut.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Keep {
    /// The first bytes of the writes, and only synced names.
    Bytes(usize),
    /// All writes and names.
    All,
    /// A random selection of sectors and names, by this seed.
    Sectors(u64),
}

#[derive(Clone, Default)]
struct Machine {
    inodes: Vec<SimFile>,
    names: SortedMap<u32, usize>,
    synced_names: SortedMap<u32, usize>,
    operations: usize,
    /// The number of the first faulty operation, how many there are, and the fault.
    fault: Option<(usize, usize, Fault)>,
    crashed: bool,
}

/// A handle to a simulated disk. Clones refer to the same disk.
#[derive(Clone)]
pub(crate) struct SimDisk(Arc<Mutex<Machine>>, Seal);

impl Default for SimDisk {
    fn default() -> SimDisk {
        SimDisk(Arc::default(), SEAL.with_borrow(Seal::clone))
    }
}

impl SimDisk {
    /// Makes `count` operations fail, beginning with number `from`, counted from this call.
    pub(crate) fn fail(&self, from: usize, count: usize, fault: Fault) {
        let mut machine = self.0.lock().unwrap();
        machine.operations = 0;
        machine.fault = Some((from, count, fault));
    }

    /// Ends all faults and a crash. What was written before is still there.
    pub(crate) fn heal(&self) {
        let mut machine = self.0.lock().unwrap();
        machine.fault = None;
        machine.crashed = false;
    }

    pub(crate) fn operations(&self) -> usize {
        self.0.lock().unwrap().operations
    }

    pub(crate) fn has_crashed(&self) -> bool {
        self.0.lock().unwrap().crashed
    }

    /// Number of bytes that are written but not synced.
    pub(crate) fn unsynced(&self) -> usize {
        let machine = self.0.lock().unwrap();
        machine.inodes.iter().flat_map(|file| &file.pending).map(|(_, bytes)| bytes.len()).sum()
    }

    /// A copy of the disk after a power cut.
    pub(crate) fn power_cut(&self, keep: Keep) -> SimDisk {
        let mut machine = self.0.lock().unwrap().clone();
        let mut seed = if let Keep::Sectors(seed) = keep { seed } else { 0 };
        let mut flip = move || {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            seed >> 62 & 1 == 1
        };
        let mut left = if let Keep::Bytes(left) = keep { left } else { usize::MAX };
        for file in &mut machine.inodes {
            let before = file.synced.clone();
            for (at, bytes) in std::mem::take(&mut file.pending) {
                let kept = bytes.len().min(left);
                left -= kept;
                if kept > 0 {
                    overlay(&mut file.synced, at, &bytes[..kept]);
                }
            }
            if let Keep::Sectors(_) = keep {
                if flip() && before.len() < file.synced.len() {
                    // The new file length was never stored.
                    file.synced.truncate(before.len());
                }
                let mut old = before;
                old.resize(file.synced.len(), 0);
                for (sector, old) in file.synced.chunks_mut(SECTOR).zip(old.chunks(SECTOR)) {
                    if flip() {
                        sector.copy_from_slice(old);
                    }
                }
            }
            file.current = file.synced.clone();
        }
        let names = match keep {
            Keep::Bytes(_) => machine.synced_names.clone(),
            Keep::All => machine.names.clone(),
            Keep::Sectors(_) => {
                let mut names = machine.synced_names.clone();
                let both: Vec<u32> = names.keys().chain(machine.names.keys()).copied().collect();
                for name in both {
                    match machine.names.get(&name) {
                        Some(inode) if flip() => drop(names.insert(name, *inode)),
                        None if flip() => drop(names.remove(&name)),
                        _ => {}
                    }
                }
                names
            }
        };
        machine.names = names.clone();
        machine.synced_names = names;
        machine.fault = None;
        machine.crashed = false;
        SimDisk(Arc::new(Mutex::new(machine)), self.1.clone())
    }

    /// A copy of the disk with flipped bits in one byte of a file.
    pub(crate) fn flipped(&self, segment: u32, at: usize, bits: u8) -> SimDisk {
        let mut machine = self.0.lock().unwrap().clone();
        let inode = machine.names[&segment];
        machine.inodes[inode].current[at] ^= bits;
        SimDisk(Arc::new(Mutex::new(machine)), self.1.clone())
    }

    /// A copy of the disk with a file truncated to `to` bytes.
    pub(crate) fn cut(&self, segment: u32, to: usize) -> SimDisk {
        let mut machine = self.0.lock().unwrap().clone();
        let file = machine.file(segment);
        file.sync();
        file.current.truncate(to);
        file.synced.truncate(to);
        SimDisk(Arc::new(Mutex::new(machine)), self.1.clone())
    }

    /// A copy of the disk with a file renamed, or removed if `to` is `None`.
    pub(crate) fn renamed(&self, segment: u32, to: Option<u32>) -> SimDisk {
        let mut machine = self.0.lock().unwrap().clone();
        let inode = machine.names.remove(&segment).unwrap();
        machine.names.extend(to.map(|to| (to, inode)));
        SimDisk(Arc::new(Mutex::new(machine)), self.1.clone())
    }

    fn operation(&self, work: impl FnOnce(&mut Machine, Option<Fault>)) -> io::Result<()> {
        let mut machine = self.0.lock().unwrap();
        let number = machine.operations;
        machine.operations += 1;
        if machine.crashed {
            return Err(io::Error::other("crashed"));
        }
        let fault = machine.fault.filter(|(from, count, _)| (*from..from + count).contains(&number));
        match fault.map(|(_, _, fault)| fault) {
            None => {
                work(&mut machine, None);
                Ok(())
            }
            Some(fault) => {
                machine.crashed = fault == Fault::Crash;
                work(&mut machine, Some(fault));
                Err(io::Error::from(io::ErrorKind::StorageFull))
            }
        }
    }

    /// An operation that takes effect completely or not at all.
    fn change(&self, work: impl FnOnce(&mut Machine)) -> io::Result<()> {
        self.operation(|machine, fault| {
            if fault.is_none_or(|fault| fault == Fault::FailAfter) {
                work(machine);
            }
        })
    }
}

impl Machine {
    fn file(&mut self, segment: u32) -> &mut SimFile {
        let inode = self.names[&segment];
        &mut self.inodes[inode]
    }
}

impl Disk for SimDisk {
    fn list(&self) -> io::Result<Vec<u32>> {
        Ok(self.0.lock().unwrap().names.keys().copied().filter(|segment| *segment > 0).collect())
    }

    fn read(&self, segment: u32, at: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut machine = self.0.lock().unwrap();
        let bytes = &machine.file(segment).current;
        let from = (at as usize).min(bytes.len());
        Ok(bytes[from..bytes.len().min(from.saturating_add(length))].to_vec())
    }

    fn create(&mut self, segment: u32) -> io::Result<()> {
        self.change(|machine| {
            machine.inodes.push(SimFile::default());
            machine.names.insert(segment, machine.inodes.len() - 1);
        })
    }

    fn write(&mut self, segment: u32, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.operation(|machine, fault| {
            let kept = match fault {
                // `power_cut` decides what remains of this write.
                None | Some(Fault::Crash | Fault::FailAfter) => bytes.len(),
                Some(Fault::Fail) => bytes.len() / 2,
            };
            machine.file(segment).write(at as usize, &bytes[..kept]);
        })
    }

    fn sync(&mut self, segment: u32) -> io::Result<()> {
        self.operation(|machine, fault| match fault {
            None => machine.file(segment).sync(),
            Some(Fault::Crash | Fault::Fail) => {}
            // After a failed sync, the system treats the data as written, so the next sync does not store it.
            Some(Fault::FailAfter) => machine.file(segment).pending.clear(),
        })
    }

    fn truncate(&mut self, segment: u32, to: u64) -> io::Result<()> {
        self.change(|machine| {
            let file = machine.file(segment);
            file.sync();
            file.current.truncate(to as usize);
            file.synced.truncate(to as usize);
        })
    }

    fn remove(&mut self, segment: u32) -> io::Result<()> {
        self.change(|machine| {
            machine.names.remove(&segment);
        })
    }

    fn rename(&mut self, from: u32, to: u32) -> io::Result<()> {
        self.change(|machine| {
            let inode = machine.names.remove(&from).expect("only what is there is renamed");
            machine.names.insert(to, inode);
        })
    }

    fn sync_dir(&mut self) -> io::Result<()> {
        self.change(|machine| {
            machine.synced_names = machine.names.clone();
        })
    }

    fn seal(&self) -> &Seal {
        &self.1
    }

    fn path(&self, segment: u32) -> PathBuf {
        PathBuf::from(format!("dir/log-{segment:08}.log"))
    }
}
