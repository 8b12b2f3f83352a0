//! Persists lending credit in `favours.json`: the slot time that a master has lent to and borrowed from each other
//! master.
//!
//! No job depends on this file, so problems with it never stop a node. A corrupt file is renamed. An unreadable file,
//! or one in a newer format, is left untouched, and this process then stores no credit.

use std::time::Duration;
use std::{fs, io};

use mutirao_sorted::SortedMap;
use mutirao_wire::ServerId;
use mutirao_wire::credit::CreditTotals;
use serde::{Deserialize, Serialize};

use super::DataDir;
use super::writer::SnapshotWriter;

pub(super) const FILE: &str = "favours.json";
const FORMAT: u64 = 1;

#[derive(Debug, Serialize, Deserialize)]
struct CreditFile {
    format: u64,
    /// The totals, by the id of the other master.
    peers: SortedMap<String, StoredCredit>,
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredCredit {
    name: String,
    lent_ms: u64,
    borrowed_ms: u64,
}

/// The fields that are common to all format versions.
#[derive(Deserialize)]
struct CreditFileHeader {
    format: u64,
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
        if self.writer.is_none() {
            let started = SnapshotWriter::start(self.dir.clone(), FILE, |dir, stored| dir.replace_json(FILE, stored));
            let warn = |error: &io::Error| log::warn!("state: cannot start a thread to save {FILE}: {error}");
            self.writer = started.inspect_err(warn).ok();
        }
        if let Some(writer) = &self.writer {
            writer.save(to_stored(totals));
        }
    }
}

/// The stored totals. A damaged file is renamed, with a warning, and counts as empty.
pub(super) fn load(dir: &DataDir) -> io::Result<Vec<CreditTotals>> {
    let damage = match dir.read(FILE).and_then(|bytes| bytes.map_or(Ok(Vec::new()), |bytes| parse(&bytes))) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => error,
        other => return other,
    };
    let file = dir.join(FILE);
    let aside = dir.join(&format!("{FILE}.damaged"));
    fs::rename(&file, &aside).map_err(|error| io::Error::other(format!("{damage}; cannot rename it: {error}")))?;
    log::warn!(
        "{}: {damage}; renamed to {}; lending credit starts at zero (it counts the time lent to and borrowed \
         from other masters)",
        file.display(),
        aside.display()
    );
    Ok(Vec::new())
}

/// Parses the file. Fails with `InvalidData` if it is corrupt.
fn parse(bytes: &[u8]) -> io::Result<Vec<CreditTotals>> {
    let damaged = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
    let CreditFileHeader { format } = serde_json::from_slice(bytes).map_err(|error| damaged(error.to_string()))?;
    if format != FORMAT {
        return Err(io::Error::other(format!("the file has format {format}; this version reads format {FORMAT}")));
    }
    let CreditFile { peers, .. } = serde_json::from_slice(bytes).map_err(|error| damaged(error.to_string()))?;
    let to_credit = |(peer, totals): (String, StoredCredit)| {
        Ok(CreditTotals {
            peer: ServerId::new(peer).ok_or_else(|| damaged("a key of `peers` is not a valid id".to_owned()))?,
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
    CreditFile { format: FORMAT, peers: peers.collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cipher;

    const FORMAT_1: &str = r#"{"format":1,"peers":{"B":{"name":"beta","lent_ms":147600000,"borrowed_ms":1500}}}"#;

    #[test]
    fn format_1_is_read_and_written() {
        let totals = parse(FORMAT_1.as_bytes()).unwrap();
        let [beta] = totals.as_slice() else { panic!("{totals:?}") };
        assert_eq!((beta.name.as_str(), beta.lent.as_secs(), beta.borrowed.as_millis()), ("beta", 41 * 3600, 1500));
        assert_eq!(serde_json::to_string(&to_stored(totals)).unwrap(), FORMAT_1);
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
