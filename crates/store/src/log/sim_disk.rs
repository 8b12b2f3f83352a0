//! A simulated disk for tests, with injectable errors, crashes and power failures.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use super::disk::LogDisk;
use crate::Cipher;

thread_local! {
    /// The cipher of the disks that this thread creates.
    static CIPHER: std::cell::RefCell<Cipher> = std::cell::RefCell::default();
}

/// The operations at which a test injects its fault: all of them, but with encrypted disks only every seventh, unless
/// `SEAL_ALL_POINTS` is set.
pub(crate) fn fault_points(operations: usize) -> impl Iterator<Item = usize> {
    let is_sampled = CIPHER.with_borrow(Cipher::is_enabled) && std::env::var_os("SEAL_ALL_POINTS").is_none();
    (0..operations).step_by(if is_sampled { 7 } else { 1 })
}

/// Runs a test with encrypted disks.
pub(crate) fn with_encryption(test: fn()) {
    CIPHER.set(Cipher::temporary());
    test();
    CIPHER.take();
}

/// The number of bytes that the disk writes atomically.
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
pub(crate) enum DiskFault {
    /// The process crashes: this operation and all later ones have no effect.
    Crash,
    /// The operation returns an error. A write may have happened in part, other operations not at all.
    Fail,
    /// The operation returns an error but took effect. A failed sync discards the data that it should have synced.
    FailAfter,
}

/// Which unsynced changes survive a power cut.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SurvivingWrites {
    /// This many bytes of the unsynced writes survive. Unsynced changes to the directory are lost.
    Bytes(usize),
    /// All writes and directory entries survive.
    All,
    /// A random subset of sectors and directory entries survives, chosen with this seed.
    Sectors(u64),
}

#[derive(Clone, Default)]
struct SimDiskState {
    inodes: Vec<SimFile>,
    names: BTreeMap<u32, usize>,
    synced_names: BTreeMap<u32, usize>,
    operations: usize,
    /// The index of the first failing operation, the number of failing operations, and the fault.
    fault: Option<(usize, usize, DiskFault)>,
    crashed: bool,
}

/// A handle to a simulated disk. Clones refer to the same disk.
#[derive(Clone)]
pub(crate) struct SimLogDisk(Arc<Mutex<SimDiskState>>, Cipher);

impl Default for SimLogDisk {
    fn default() -> SimLogDisk {
        SimLogDisk(Arc::default(), CIPHER.with_borrow(Cipher::clone))
    }
}

impl SimLogDisk {
    /// Makes `count` consecutive operations fail, beginning with operation number `from`. The next operation after this
    /// call is number 0.
    pub(crate) fn fail(&self, from: usize, count: usize, fault: DiskFault) {
        let mut state = self.0.lock().unwrap();
        state.operations = 0;
        state.fault = Some((from, count, fault));
    }

    /// Clears injected faults and the crashed state, keeping all written data.
    pub(crate) fn heal(&self) {
        let mut state = self.0.lock().unwrap();
        state.fault = None;
        state.crashed = false;
    }

    pub(crate) fn operations(&self) -> usize {
        self.0.lock().unwrap().operations
    }

    pub(crate) fn has_crashed(&self) -> bool {
        self.0.lock().unwrap().crashed
    }

    /// Number of bytes that are written but not synced.
    pub(crate) fn unsynced(&self) -> usize {
        let state = self.0.lock().unwrap();
        state.inodes.iter().flat_map(|file| &file.pending).map(|(_, bytes)| bytes.len()).sum()
    }

    /// A copy of the disk after a power cut.
    pub(crate) fn power_cut(&self, keep: SurvivingWrites) -> SimLogDisk {
        let mut state = self.0.lock().unwrap().clone();
        let mut seed = if let SurvivingWrites::Sectors(seed) = keep { seed } else { 0 };
        let mut flip = move || {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            seed >> 62 & 1 == 1
        };
        let mut left = if let SurvivingWrites::Bytes(left) = keep { left } else { usize::MAX };
        for file in &mut state.inodes {
            let before = file.synced.clone();
            for (at, bytes) in std::mem::take(&mut file.pending) {
                let kept = bytes.len().min(left);
                left -= kept;
                if kept > 0 {
                    overlay(&mut file.synced, at, &bytes[..kept]);
                }
            }
            if let SurvivingWrites::Sectors(_) = keep {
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
            SurvivingWrites::Bytes(_) => state.synced_names.clone(),
            SurvivingWrites::All => state.names.clone(),
            SurvivingWrites::Sectors(_) => {
                let mut names = state.synced_names.clone();
                let both: Vec<u32> = names.keys().chain(state.names.keys()).copied().collect();
                for name in both {
                    match state.names.get(&name) {
                        Some(inode) if flip() => drop(names.insert(name, *inode)),
                        None if flip() => drop(names.remove(&name)),
                        _ => {}
                    }
                }
                names
            }
        };
        state.names = names.clone();
        state.synced_names = names;
        state.fault = None;
        state.crashed = false;
        SimLogDisk(Arc::new(Mutex::new(state)), self.1.clone())
    }

    /// A copy of the disk with flipped bits in one byte of a file.
    pub(crate) fn flipped(&self, segment: u32, at: usize, bits: u8) -> SimLogDisk {
        let mut state = self.0.lock().unwrap().clone();
        let inode = state.names[&segment];
        state.inodes[inode].current[at] ^= bits;
        SimLogDisk(Arc::new(Mutex::new(state)), self.1.clone())
    }

    /// A copy of the disk with a file truncated to `to` bytes.
    pub(crate) fn truncated(&self, segment: u32, to: usize) -> SimLogDisk {
        let mut state = self.0.lock().unwrap().clone();
        let file = state.file(segment);
        file.sync();
        file.current.truncate(to);
        file.synced.truncate(to);
        SimLogDisk(Arc::new(Mutex::new(state)), self.1.clone())
    }

    /// A copy of the disk with a file renamed, or removed if `to` is `None`.
    pub(crate) fn renamed(&self, segment: u32, to: Option<u32>) -> SimLogDisk {
        let mut state = self.0.lock().unwrap().clone();
        let inode = state.names.remove(&segment).unwrap();
        state.names.extend(to.map(|to| (to, inode)));
        SimLogDisk(Arc::new(Mutex::new(state)), self.1.clone())
    }

    fn operation(&self, work: impl FnOnce(&mut SimDiskState, Option<DiskFault>)) -> io::Result<()> {
        let mut state = self.0.lock().unwrap();
        let number = state.operations;
        state.operations += 1;
        if state.crashed {
            return Err(io::Error::other("crashed"));
        }
        let fault = state.fault.filter(|(from, count, _)| (*from..from + count).contains(&number));
        match fault.map(|(_, _, fault)| fault) {
            None => {
                work(&mut state, None);
                Ok(())
            }
            Some(fault) => {
                state.crashed = fault == DiskFault::Crash;
                work(&mut state, Some(fault));
                Err(io::Error::from(io::ErrorKind::StorageFull))
            }
        }
    }

    /// An operation that takes effect completely or not at all.
    fn change(&self, work: impl FnOnce(&mut SimDiskState)) -> io::Result<()> {
        self.operation(|state, fault| {
            if fault.is_none_or(|fault| fault == DiskFault::FailAfter) {
                work(state);
            }
        })
    }
}

impl SimDiskState {
    fn file(&mut self, segment: u32) -> &mut SimFile {
        let inode = self.names[&segment];
        &mut self.inodes[inode]
    }
}

impl LogDisk for SimLogDisk {
    fn list(&self) -> io::Result<Vec<u32>> {
        Ok(self.0.lock().unwrap().names.keys().copied().filter(|segment| *segment > 0).collect())
    }

    fn read(&self, segment: u32, at: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut state = self.0.lock().unwrap();
        let bytes = &state.file(segment).current;
        let from = (at as usize).min(bytes.len());
        Ok(bytes[from..bytes.len().min(from.saturating_add(length))].to_vec())
    }

    fn create(&mut self, segment: u32) -> io::Result<()> {
        self.change(|state| {
            state.inodes.push(SimFile::default());
            state.names.insert(segment, state.inodes.len() - 1);
        })
    }

    fn write(&mut self, segment: u32, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.operation(|state, fault| {
            let kept = match fault {
                // Apply the whole write, even on a crash. `power_cut` later decides how much of it survives.
                None | Some(DiskFault::Crash | DiskFault::FailAfter) => bytes.len(),
                Some(DiskFault::Fail) => bytes.len() / 2,
            };
            state.file(segment).write(at as usize, &bytes[..kept]);
        })
    }

    fn sync(&mut self, segment: u32) -> io::Result<()> {
        self.operation(|state, fault| match fault {
            None => state.file(segment).sync(),
            Some(DiskFault::Crash | DiskFault::Fail) => {}
            // After a failed sync, the system treats the data as written, so the next sync does not store it.
            Some(DiskFault::FailAfter) => state.file(segment).pending.clear(),
        })
    }

    fn truncate(&mut self, segment: u32, to: u64) -> io::Result<()> {
        self.change(|state| {
            let file = state.file(segment);
            file.sync();
            file.current.truncate(to as usize);
            file.synced.truncate(to as usize);
        })
    }

    fn remove(&mut self, segment: u32) -> io::Result<()> {
        self.change(|state| {
            state.names.remove(&segment);
        })
    }

    fn rename(&mut self, from: u32, to: u32) -> io::Result<()> {
        self.change(|state| {
            let inode = state.names.remove(&from).expect("only what is there is renamed");
            state.names.insert(to, inode);
        })
    }

    fn sync_dir(&mut self) -> io::Result<()> {
        self.change(|state| {
            state.synced_names = state.names.clone();
        })
    }

    fn cipher(&self) -> &Cipher {
        &self.1
    }

    fn path(&self, segment: u32) -> PathBuf {
        PathBuf::from(format!("dir/log-{segment:08}.log"))
    }
}
