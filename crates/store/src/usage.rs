//! Persists a master's usage accounting in `history/usage.json`, which is replaced as a whole.
//!
//! No job depends on this file, so problems with it never stop a node.

use std::collections::BTreeMap;
use std::io;

use mutirao_queue::history::usage::{Amounts, RunJob, StoredUsage, UsageState, UsageTotals, Watermark};
use mutirao_state_machine::JobNumber;
use mutirao_wire::accounting::AccountKind;
use mutirao_wire::{JobId, ServerId};
use serde::{Deserialize, Serialize};

use super::DataDir;
use super::history::HISTORY;
use super::json_file::{self, LoadError};
use super::writer::SnapshotWriter;

pub(super) const FILE: &str = "usage.json";

#[derive(Debug, Serialize, Deserialize)]
struct UsageFile {
    daily_from: u32,
    incomplete_until: Option<u32>,
    /// Day, kind, name, and the fields of [`Amounts`].
    totals: Vec<(u32, String, String, [u64; 5])>,
    /// Job, worker, and the fields of [`Watermark`].
    watermarks: Vec<(StoredJobKey, String, i64, u32, u32)>,
    lenders: BTreeMap<String, String>,
    uncounted: Vec<(u64, u64)>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum StoredJobKey {
    Own(u64),
    Guest(String),
}

/// Writes the usage on its own thread. Dropping the store writes what is queued, waiting at most half a second.
#[derive(Debug)]
pub struct UsageStore(SnapshotWriter<StoredUsage>);

impl UsageStore {
    /// Loads the snapshot, if there is one, and starts the writer thread. A damaged file is renamed.
    ///
    /// # Errors
    /// The file cannot be read or has a newer format, so it must not be overwritten; or the thread cannot be started.
    pub fn open(state: &DataDir) -> io::Result<(UsageStore, Option<StoredUsage>)> {
        let dir = history_dir(state);
        let stored = match read(&dir) {
            Err(LoadError::Damaged(damage)) => {
                let outcome = "; usage is counted again from the jobs that are still stored";
                json_file::set_aside(&dir, FILE, &damage, outcome)?;
                None
            }
            other => other.map_err(io::Error::other)?,
        };
        let write = |dir: &DataDir, usage: &StoredUsage| {
            mutirao_os::create_dir(&dir.path)?;
            json_file::save(dir, FILE, &to_file(usage))
        };
        Ok((UsageStore(SnapshotWriter::start(dir, FILE, write)?), stored))
    }

    /// Queues a snapshot for writing, without blocking. A failed write is logged and retried.
    pub fn save(&self, usage: StoredUsage) {
        self.0.save(usage);
    }
}

fn history_dir(state: &DataDir) -> DataDir {
    DataDir { path: state.join(HISTORY), ..state.clone() }
}

/// Copies the snapshot to a state directory with another key.
pub(super) fn convert(from: &DataDir, to: &DataDir) -> io::Result<()> {
    history_dir(from).read(FILE)?.map_or(Ok(()), |content| history_dir(to).replace(FILE, content))
}

fn read(dir: &DataDir) -> Result<Option<StoredUsage>, LoadError> {
    let invalid = || LoadError::Damaged("it has an invalid id or kind of account".to_owned());
    json_file::load(dir, FILE)?.map(|file| from_file(file).ok_or_else(invalid)).transpose()
}

fn from_file(file: UsageFile) -> Option<StoredUsage> {
    let UsageFile { daily_from, incomplete_until, uncounted, .. } = file;
    let totals = UsageTotals { daily_from, incomplete_until, ..UsageTotals::default() };
    let mut state = UsageState { totals, ..UsageState::default() };
    for (day, kind, name, [jobs, slot_ms, cpu_ms, gpu_ms, measured_ms]) in file.totals {
        let rows = &mut state.totals.periods.entry(day).or_default()[AccountKind::parse(&kind)? as usize];
        rows.insert(name.into(), Amounts { jobs, slot_ms, cpu_ms, gpu_ms, measured_ms });
    }
    for (job, worker, until_ms, measured, counted) in file.watermarks {
        let job = match job {
            StoredJobKey::Own(number) => RunJob::Own(JobNumber(number)),
            StoredJobKey::Guest(id) => RunJob::Guest(JobId::new(id)?),
        };
        state.watermarks.insert((job, ServerId::new(worker)?), Watermark { until_ms, measured, counted });
    }
    for (worker, neighbour) in file.lenders {
        state.lenders.insert(ServerId::new(worker)?, neighbour.into());
    }
    Some(StoredUsage { state, uncounted })
}

fn to_file(StoredUsage { state, uncounted }: &StoredUsage) -> UsageFile {
    let mut totals = Vec::new();
    for (day, accounts) in &state.totals.periods {
        for (kind, rows) in AccountKind::ALL.into_iter().zip(accounts) {
            for (name, &Amounts { jobs, slot_ms, cpu_ms, gpu_ms, measured_ms }) in rows {
                let amounts = [jobs, slot_ms, cpu_ms, gpu_ms, measured_ms];
                totals.push((*day, kind.as_str().to_owned(), name.to_string(), amounts));
            }
        }
    }
    let watermarks = state.watermarks.iter().map(|((job, worker), mark)| {
        let job = match job {
            RunJob::Own(number) => StoredJobKey::Own(number.0),
            RunJob::Guest(id) => StoredJobKey::Guest(id.to_string()),
        };
        (job, worker.to_string(), mark.until_ms, mark.measured, mark.counted)
    });
    UsageFile {
        daily_from: state.totals.daily_from,
        incomplete_until: state.totals.incomplete_until,
        totals,
        watermarks: watermarks.collect(),
        lenders: state.lenders.iter().map(|(worker, neighbour)| (worker.to_string(), neighbour.to_string())).collect(),
        uncounted: uncounted.clone(),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::Cipher;

    const FORMAT_1: &str = concat!(
        r#"{"format":1,"daily_from":31,"incomplete_until":3,"totals":[[40,"user","ana",[1,2,3,4,5]]],"#,
        r#""watermarks":[[7,"W",9,1,0],["b-1-2","W",8,0,1]],"lenders":{"X":"rui"},"uncounted":[[7,9]]}"#
    );

    #[test]
    fn format_1_is_read_written_and_encrypted() {
        let bases = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let plain = DataDir::plain(bases[0].path());
        let encrypted = DataDir { cipher: Cipher::temporary(), ..DataDir::plain(bases[1].path()) };
        [&plain, &encrypted].iter().for_each(|dir| fs::create_dir(dir.join(HISTORY)).unwrap());
        let file = plain.join(HISTORY).join(FILE);
        fs::write(&file, FORMAT_1).unwrap();
        let usage = read(&history_dir(&plain)).unwrap().unwrap();
        json_file::save(&history_dir(&plain), FILE, &to_file(&usage)).unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), format!("{FORMAT_1}\n"));
        crate::history::convert(&plain, &encrypted).unwrap();
        assert!(!fs::read(encrypted.join(HISTORY).join(FILE)).unwrap().starts_with(br#"{"format""#));
        assert_eq!(UsageStore::open(&encrypted).unwrap().1, Some(usage));
    }

    #[test]
    fn a_damaged_file_is_set_aside_and_a_newer_one_is_kept() {
        let base = tempfile::tempdir().unwrap();
        let dir = DataDir::plain(base.path());
        let file = dir.join(HISTORY).join(FILE);
        fs::create_dir(dir.join(HISTORY)).unwrap();
        fs::write(&file, &FORMAT_1[..50]).unwrap();
        assert_eq!(UsageStore::open(&dir).unwrap().1, None);
        assert!(!file.exists() && file.with_extension("json.damaged").exists());
        fs::write(&file, r#"{"format":2}"#).unwrap();
        UsageStore::open(&dir).unwrap_err();
        assert!(file.exists());
    }
}
