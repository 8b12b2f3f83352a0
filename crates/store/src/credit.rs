//! Persists lending credit in `favours.json`: the slot time that a master has lent to and borrowed from each other
//! master.
//!
//! No job depends on this file, so problems with it never stop a node. A corrupt file is renamed. An unreadable file,
//! or one in a newer format, is left untouched, and this process then stores no credit.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use mutirao_wire::ServerId;
use mutirao_wire::credit::CreditTotals;
use serde::{Deserialize, Serialize};

use super::DataDir;
use super::json_file::{self, LoadError};
use super::writer::SnapshotWriter;

pub(super) const FILE: &str = "favours.json";

#[derive(Debug, Serialize, Deserialize)]
struct CreditFile {
    /// The totals, by the id of the other master.
    peers: BTreeMap<String, StoredCredit>,
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredCredit {
    name: String,
    lent_ms: u64,
    borrowed_ms: u64,
}

/// Writes the lending credit on its own thread. Dropping the store writes what is queued, waiting at most half a
/// second.
#[derive(Debug)]
pub struct CreditStore {
    dir: DataDir,
    /// The writer thread. It is started by the first save, because many masters never lend.
    writer: Option<SnapshotWriter<CreditFile>>,
}

impl CreditStore {
    /// Opens the store and loads its totals. Logs a warning and returns `None` if the file must not be overwritten.
    pub fn open(dir: &DataDir) -> Option<(CreditStore, Vec<CreditTotals>)> {
        match load(dir) {
            Ok(stored) => Some((CreditStore { dir: dir.clone(), writer: None }, stored)),
            Err(error) => {
                let outcome = "the file is left unchanged; lending credit starts at zero and will not be saved \
                               (it counts the time lent to and borrowed from other masters)";
                log::warn!("{}: {error}; {outcome}", dir.join(FILE).display());
                None
            }
        }
    }

    /// Queues the totals for writing without blocking. A failed write is logged and retried.
    pub fn save(&mut self, totals: Vec<CreditTotals>) {
        let write = |dir: &DataDir, file: &CreditFile| json_file::save(dir, FILE, file);
        SnapshotWriter::save_lazily(&mut self.writer, &self.dir, FILE, write, to_stored(totals));
    }
}

/// The stored totals. A damaged file is renamed, with a warning, and counts as empty.
pub(super) fn load(dir: &DataDir) -> io::Result<Vec<CreditTotals>> {
    let outcome = "; lending credit starts at zero (it counts the time lent to and borrowed from other masters)";
    match read(dir) {
        Err(LoadError::Damaged(damage)) => json_file::set_aside(dir, FILE, &damage, outcome)
            .map(|()| Vec::new())
            .map_err(|error| io::Error::other(format!("{damage}; cannot rename it: {error}"))),
        other => other.map_err(io::Error::other),
    }
}

fn read(dir: &DataDir) -> Result<Vec<CreditTotals>, LoadError> {
    let Some(CreditFile { peers }) = json_file::load(dir, FILE)? else { return Ok(Vec::new()) };
    let invalid_id = || LoadError::Damaged("a key of `peers` is not a valid id".to_owned());
    let to_credit = |(peer, totals): (String, StoredCredit)| {
        Ok(CreditTotals {
            peer: ServerId::new(peer).ok_or_else(invalid_id)?,
            name: totals.name,
            lent: Duration::from_millis(totals.lent_ms),
            borrowed: Duration::from_millis(totals.borrowed_ms),
            lent_slots: 0,
            borrowed_slots: 0,
        })
    };
    peers.into_iter().map(to_credit).collect()
}

fn to_stored(totals: Vec<CreditTotals>) -> CreditFile {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let peers = totals.into_iter().map(|CreditTotals { peer, name, lent, borrowed, .. }| {
        (peer.to_string(), StoredCredit { name, lent_ms: millis(lent), borrowed_ms: millis(borrowed) })
    });
    CreditFile { peers: peers.collect() }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::Cipher;

    const FORMAT_1: &str = r#"{"format":1,"peers":{"B":{"name":"beta","lent_ms":147600000,"borrowed_ms":1500}}}"#;

    #[test]
    fn format_1_is_read_and_written() {
        let base = tempfile::tempdir().unwrap();
        let dir = DataDir::plain(base.path());
        fs::write(dir.join(FILE), FORMAT_1).unwrap();
        let totals = load(&dir).unwrap();
        let [beta] = totals.as_slice() else { panic!("{totals:?}") };
        assert_eq!((beta.name.as_str(), beta.lent.as_secs(), beta.borrowed.as_millis()), ("beta", 41 * 3600, 1500));
        json_file::save(&dir, FILE, &to_stored(totals)).unwrap();
        assert_eq!(fs::read_to_string(dir.join(FILE)).unwrap(), format!("{FORMAT_1}\n"));
    }

    #[test]
    fn nothing_is_written_without_a_save() {
        let base = tempfile::tempdir().unwrap();
        assert_eq!(CreditStore::open(&DataDir::plain(base.path())).unwrap().1, []);
        assert_eq!(fs::read_dir(base.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_damaged_file_is_set_aside() {
        let base = tempfile::tempdir().unwrap();
        let plain = DataDir::plain(base.path());
        let encrypted = DataDir { cipher: Cipher::temporary(), ..plain.clone() };
        let without_id = FORMAT_1.replace("\"B\"", "\"\"");
        let negative = FORMAT_1.replace("1500", "-1");
        for (dir, text) in [
            (&plain, ""),
            (&plain, &FORMAT_1[..30]),
            (&plain, &without_id),
            (&plain, &negative),
            (&encrypted, FORMAT_1),
        ] {
            fs::write(dir.join(FILE), text).unwrap();
            assert_eq!(CreditStore::open(dir).unwrap().1, [], "{text}");
            assert_eq!(fs::read_to_string(dir.join("favours.json.damaged")).unwrap(), text);
            assert!(!dir.join(FILE).exists(), "{text}");
        }
    }

    #[test]
    fn a_newer_format_is_left_untouched_and_disables_the_store() {
        let base = tempfile::tempdir().unwrap();
        let dir = DataDir::plain(base.path());
        let newer = r#"{"format":2,"peers":[]}"#;
        fs::write(dir.join(FILE), newer).unwrap();
        assert!(CreditStore::open(&dir).is_none());
        assert_eq!(fs::read_to_string(dir.join(FILE)).unwrap(), newer);
    }
}
